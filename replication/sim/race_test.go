//go:build race

package sim

// defaultSeeds is lower with the race detector. It makes runs slow and finds little, because almost everything runs in
// one goroutine.
const defaultSeeds = 20
