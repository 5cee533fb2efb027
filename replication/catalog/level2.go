//go:build level2 || planted

package catalog

// MaxLevel is the highest format level that this program supports. Level 2 exists only for upgrade tests
// and for the simulator.
const MaxLevel Level = 2

// level2Characters are allowed in names of topics from level 2 on. Programs of level 1 cannot read such names.
const level2Characters = ":"
