// Package server runs a Zue server. A [Member] is a node of a cluster, or a single server. This package wires, starts and stops
// the layers under internal/, and looks after the data directory. ARCHITECTURE.md describes the layers.
package server
