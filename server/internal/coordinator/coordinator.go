// Package coordinator runs the consumer groups on the leader, and checks the rights on them.
package coordinator

import (
	"time"

	"github.com/zue-log/zue/server/internal/broker"
)

// Coordinator is a STUB.
type Coordinator struct{}

// New starts a coordinator. Its goroutines end when b.Limits.Stopping ends; the caller must call Wait.
func New(b *broker.Broker, offsetsRetention time.Duration) *Coordinator { return &Coordinator{} }

// Wait waits for the coordinator's goroutines. It is called when all connections have ended, and before the node stops.
func (c *Coordinator) Wait() {}

// Lag says how far a consumer group has come with a topic.
type Lag struct {
	Group   string `json:"group"`
	Topic   string `json:"topic"`
	Members int    `json:"members"` // of the group
	Lag     uint64 `json:"lag"`     // number of records that the group has not committed, in partitions with commits
	// Partitions has the partitions with the largest lag, in descending order.
	Partitions []PartitionLag `json:"partitions"`
}

// PartitionLag is the number of records in a partition that a consumer group has not committed.
type PartitionLag struct {
	Partition int    `json:"partition"`
	Lag       uint64 `json:"lag"`
}

// Lags returns the largest lags, if this node leads.
func (c *Coordinator) Lags() []Lag { return nil }

// Memory returns the bytes that the members and the offsets of all groups take, if this node leads.
func (c *Coordinator) Memory() (members, offsets int64) { return 0, 0 }
