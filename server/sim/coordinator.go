package sim

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// This file serves the requests of transactional producers, as server/internal/coordinator does with goroutines.

// Transactions is the part of [Groups] that has the transactional ids.
type Transactions interface {
	// Decide returns the change for a request, and the producer for the next one. The error may be [ErrNeedsProducerID].
	Decide(now time.Time, r Request) (statelog.Change, Producer, error)
	// Admits reports whether the request's producer has an open transaction with all its partitions.
	Admits(r Request) bool
	// EndsWithoutRoom reports whether the request ends a transaction with a change that suits [statelog.Leader.Force].
	EndsWithoutRoom(r Request) bool
}

// MachineConfig is what a machine needs to know about its node.
type MachineConfig struct {
	Catalog *catalog.Reader
	Elected time.Time
	// TermState is a variable that all machines of one term on the node share. It is nil at first.
	TermState *any
}

// Producer is one incarnation of a transactional id.
type Producer struct {
	ID    int64
	Epoch int16
}

// NoProducer is the producer of a new client.
var NoProducer = Producer{-1, -1}

// Op is the kind of a [Request].
type Op string

// The kinds of requests. OpTimeout comes from the leader itself, and aborts all overdue transactions.
const (
	OpInit    Op = "init"
	OpAdd     Op = "add" // without partitions, it permits offsets
	OpOffset  Op = "offset"
	OpCommit  Op = "commit"
	OpAbort   Op = "abort"
	OpTimeout Op = "timeout"
)

// Request is a request about a transaction.
type Request struct {
	Op         Op
	ID         int // the transactional id, and the group of its offsets
	Producer   Producer
	V2         bool
	NewID      int64 // an unused producer id; -1: none
	Timeout    time.Duration
	Partitions []uint32
	Offset     uint64
}

// ErrNeedsProducerID asks the caller to repeat a request with [Request.NewID].
var ErrNeedsProducerID = errors.New("the request needs a producer id")

// errRefused is wrapped by errors that a retry does not cure.
var errRefused = errors.New("refused")

// decision is the reason for records of the machine.
type decision struct {
	Request
	next        Producer
	at, elected time.Duration
}

// coordinator is the state of a process that concerns transactions and share groups.
type coordinator struct {
	term     uint64        // of the last machine
	elected  time.Duration // when the first machine of that term was made
	deciding *decision     // for which stateNode.Append is called, or nil

	termState     *any            // see MachineConfig
	locks         map[job][]*lock // of the term; they may have expired
	acknowledging *verdict        // like deciding
}

func (n *node) newMachine() Groups {
	if term := (stateNode{n}).Term(); term != n.term || n.termState == nil {
		n.term, n.elected, n.termState, n.locks = term, n.now, new(any), map[job][]*lock{}
	}
	if len(n.locks) > 0 {
		n.stats.LockedReloads++
	}
	return n.opts.NewGroups(MachineConfig{n.core.Catalog(), time.Unix(0, 0).Add(n.elected), n.termState})
}

// decide passes a request to the machine. The result is not committed yet: committed reports that, unless it is nil.
func (n *node) decide(r Request, committed func(Producer, error)) (refused error) {
	write := n.groups.Force
	if r.Op == OpAdd || r.Op == OpOffset {
		write = n.groups.Write
	}
	err := write(func(g Groups, now time.Time) (change statelog.Change) {
		d := &decision{Request: r, at: n.now, elected: n.elected}
		n.deciding = d
		if errors.Is(n.core.Refusal(), core.ErrDiskFull) && !g.EndsWithoutRoom(r) {
			refused = core.ErrDiskFull
		} else if change, d.next, refused = g.Decide(now, r); refused != nil {
			refused = fmt.Errorf("%w: %w", errRefused, refused)
		}
		if committed != nil {
			change.Answers = append(change.Answers, func(err error) { committed(d.next, cmp.Or(err, refused)) })
		}
		return change
	})
	n.deciding = nil
	if err != nil && committed != nil {
		committed(NoProducer, err)
	}
	return cmp.Or(err, refused)
}

// coordinate serves a request without batches.
func (n *node) coordinate(r Request, done func(Producer, error)) {
	n.decide(r, func(next Producer, err error) {
		if !errors.Is(err, ErrNeedsProducerID) {
			done(next, err)
			return
		}
		n.resume(func() {
			n.append(core.NewControl(catalog.IssueProducerID()), func(a *core.Append) {
				if a.Err != nil {
					done(NoProducer, a.Err)
					return
				}
				r.NewID = n.core.Catalog().Producers().ID(a.Index)
				n.resume(func() { n.coordinate(r, done) })
			})
		})
	})
}

// produce serves a request with a batch. The transaction may end between the machine's check and that of the core.
func (n *node) produce(r Request, body []byte, done func(offset uint64, err error)) {
	err := n.groups.Peek(func(g Groups, _ time.Time) error {
		if !g.Admits(r) {
			return errRefused
		}
		return nil
	})
	if err != nil && r.V2 {
		err = n.decide(r, nil)
	}
	if err != nil {
		done(0, err)
		return
	}
	a := core.NewAppend([]core.Batch{{Partition: r.Partitions[0], Checksum: batch.Checksum(body)}}, body)
	a.Independent = true
	a.Tag = func(*core.Append) {
		err := a.Batches[0].Err
		if errors.Is(err, catalog.ErrNoTransaction) {
			n.stats.LateBatches++
		}
		if err != nil && !errors.Is(err, core.ErrDiskFull) {
			err = fmt.Errorf("%w: %w", errRefused, err)
		}
		done(a.Batches[0].First, cmp.Or(a.Err, err))
	}
	rng := n.stream("late batches")
	if rng.IntN(3) > 0 { // before the catalog has the marker
		n.appendShared(&a)
		return
	}
	n.later(rng.between(0, 200*time.Millisecond), func() { n.resume(func() { n.appendShared(&a) }) })
}

// abortOverdue lets a leader abort transactions at their timeouts, and checks that it misses none.
func (n *node) abortOverdue() {
	n.later(250*time.Millisecond, n.abortOverdue)
	if (stateNode{n}).Term() == 0 {
		return
	}
	n.groups.Load(func(error) {}) // the next call tries again
	var check func(Producer, error)
	if i := slices.IndexFunc(n.open, func(t *transaction) bool { return n.now > t.deadline(n.elected)+rounding }); i >= 0 {
		t, full := n.open[i], errors.Is(n.core.Refusal(), core.ErrDiskFull)
		check = func(_ Producer, err error) {
			if err == nil && n.modelled() && t.ended == 0 {
				n.violated("node %d leaves the transaction of %v open after its timeout", n.id, t.producer)
			}
			if err == nil && full {
				n.stats.FullTimeouts++
			}
		}
	}
	n.decide(Request{Op: OpTimeout}, check)
	n.handleReady()
}
