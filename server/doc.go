// Package server runs a Zue server. A [Member] is one node of a cluster; a single server is a cluster of one node.
//
// The package connects, starts and stops the layers under internal/, which ARCHITECTURE.md describes. It also looks
// after the data directory: it checks that the directory and the bucket (the object storage for backups and tiered
// records) belong to this node's cluster, and replaces a damaged log with an empty one if other nodes have a copy.
package server
