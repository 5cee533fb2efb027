package sim

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/zue-log/zue/replication/statelog"
)

// This file serves the members of groups with the consumer protocol (KIP-848), as server/internal/coordinator does with goroutines.

// Assignments is the part of [Groups] that has the consumer protocol. Its errors wrap [ErrFenced] if they tell a member to give
// up its partitions.
type Assignments interface {
	// Listen returns the first step for a heartbeat, and the answer if that is StepNone.
	Listen(now time.Time, h Heartbeat) (Assignment, Step)
	// Register adds, updates or removes the member.
	Register(now time.Time, h Heartbeat) (statelog.Change, error)
	// Plan computes new targets for the member's group if it needs them. The result installs them in a machine.
	Plan(now time.Time, h Heartbeat) (install func(Groups))
	// Reconcile moves the member towards its target.
	Reconcile(now time.Time, h Heartbeat) (statelog.Change, Assignment, error)
	// CommitAs commits an offset of the heartbeat's member.
	CommitAs(now time.Time, h Heartbeat, p TopicPartition) (statelog.Change, error)
}

// ErrFenced refuses the request of a member that is unknown, or has another epoch.
var ErrFenced = errors.New("the member is fenced")

// Step is a step of serving a heartbeat. All later steps follow it.
type Step int

// The steps, in their order.
const (
	StepRegister Step = iota
	StepAssign
	StepReconcile
	StepNone
)

// FixedTopic is a topic with FixedPartitions that only the machine knows, so it never changes. Its id is zero, and all patterns match it.
const FixedTopic, FixedPartitions = "fixed", 7

// Timeouts has the session timeout of each group with the consumer protocol, which is also the rebalance timeout of its members.
var Timeouts = [...]time.Duration{stableGroup: 45 * time.Second, 8 * time.Second, 8 * time.Second}

// TopicPartition is a partition of the topic with an id.
type TopicPartition struct {
	Topic [16]byte
	Index int32
}

// String returns a part of the topic's id, and the index.
func (p TopicPartition) String() string { return fmt.Sprintf("%x/%d", p.Topic[4:8], p.Index) }

// Heartbeat is a request of a member.
type Heartbeat struct {
	Group            int
	Member, Instance string // Instance is empty for a dynamic member
	Epoch            int32  // 0 to join, -1 to leave, and -2 to restart
	// Full says that the request has the member's assignor and subscription: FixedTopic, or else the pattern for all topics.
	Full, Pattern bool
	Assignor      string
	Owned         []TopicPartition // nil: unchanged
}

// Assignment is the answer to a [Heartbeat].
type Assignment struct {
	Epoch      int32
	Partitions []TopicPartition // sorted; nil: unchanged
}

// heartbeat is a request that a node serves.
type heartbeat struct {
	Heartbeat
	node *node
	gone func() bool // reports whether the client has given up the request
	done func(Assignment, error)
}

// outdated drops only reports. The server also drops other heartbeats, but must be right without that.
func (h *heartbeat) outdated() bool { return h.Epoch >= 0 && h.Owned != nil && h.gone() }

func (h *heartbeat) serve() {
	switch step := h.listen(); step {
	case StepRegister:
		h.write(func(g Groups, now time.Time) (statelog.Change, error) { return g.Register(now, h.Heartbeat) }, func() {
			if h.Epoch < 0 {
				h.done(Assignment{}, nil)
			} else {
				h.node.resume(h.assign)
			}
		})
	case StepAssign:
		h.assign()
	case StepReconcile:
		h.reconcile()
	}
}

// listen returns the next step. With StepNone, it answers the request.
func (h *heartbeat) listen() (step Step) {
	var a Assignment
	_ = h.node.groups.Peek(func(g Groups, now time.Time) error {
		if !h.outdated() {
			a, step = g.Listen(now, h.Heartbeat)
		}
		return nil
	})
	if step == StepNone {
		h.done(a, nil)
	}
	return step
}

// assign lets other requests run between the beginning and the end of an assignment.
func (h *heartbeat) assign() {
	install := func(Groups) {}
	_ = h.node.groups.Peek(func(g Groups, now time.Time) error {
		install = g.Plan(now, h.Heartbeat)
		return nil
	})
	h.node.resume(func() {
		_ = h.node.groups.Peek(func(g Groups, _ time.Time) error {
			install(g)
			return nil
		})
		if h.listen() != StepNone {
			h.reconcile()
		}
	})
}

func (h *heartbeat) reconcile() {
	var a Assignment
	h.write(func(g Groups, now time.Time) (change statelog.Change, err error) {
		change, a, err = g.Reconcile(now, h.Heartbeat)
		return change, err
	}, func() { h.done(a, nil) })
}

// write makes a change, and calls next when it is committed. It passes all errors to h.done.
func (h *heartbeat) write(decide func(g Groups, now time.Time) (statelog.Change, error), next func()) {
	n := h.node
	n.groups.Load(func(error) {
		n.resume(func() {
			err := n.groups.Write(func(g Groups, now time.Time) (change statelog.Change) {
				refused := errRefused
				if !h.outdated() {
					change, refused = decide(g, now)
				}
				change.Answers = append(change.Answers, func(failed error) {
					if err := cmp.Or(failed, refused); err != nil {
						h.done(Assignment{}, err)
					} else {
						next()
					}
				})
				return change
			})
			if err != nil {
				h.done(Assignment{}, err)
			}
		})
	})
}
