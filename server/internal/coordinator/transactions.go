package coordinator

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/settings"
	"github.com/zue-log/zue/server/internal/slow"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

// All requests that change a transaction require write permission on its transactional id.

// loggedAge is how old a transaction must be for its abort by a new producer to be logged. The threshold keeps
// producers that fence each other in a loop from flooding the server's log.
const loggedAge = time.Second

// InitTransactions serves InitProducerId for a transactional id. It aborts any open transaction, and returns the next
// producer id and epoch. The memory for the transactional id is charged to the caller.
func (c *Coordinator) InitTransactions(
	caller *broker.Caller, r txn.Request, timeout time.Duration,
) (txn.Producer, error) {
	return c.initTransactionsAs(audit.Routine, caller, r, timeout)
}

// initTransactionsAs is like InitTransactions. The audit log treats the abort of another producer's transaction as this
// kind of change.
func (c *Coordinator) initTransactionsAs(
	kind audit.ChangeKind, caller *broker.Caller, r txn.Request, timeout time.Duration,
) (txn.Producer, error) {
	halfSpecified := (r.Producer.ID == -1) != (r.Producer.Epoch == -1) // a request must have both or neither
	switch err := caller.CheckTransactionalID(api.PermissionWrite, r.ID); {
	case err != nil:
		return txn.NoProducer, err
	case !txn.ValidID(r.ID) || halfSpecified:
		return txn.NoProducer, errcode.InvalidRequest
	case timeout <= 0 || timeout > c.broker.Settings.Duration(settings.MaxTransactionTimeout):
		return txn.NoProducer, errcode.InvalidTransactionTimeout
	}
	var before txn.Description
	initProducer := func(m *txn.Machine, now time.Time) (statelog.Change, txn.Producer, error) {
		before, _ = m.Transaction(now, r.ID)
		return m.Init(now, r, timeout, caller.Meter.Owner())
	}
	var events []audit.Event
	if caller.Auditing() && r.Producer == txn.NoProducer && c.mayBeOpen(r.ID) {
		events = audit.Events("transaction aborted", "transactional_id", r.ID)
	}
	next := txn.NoProducer
	err := c.audited(caller, kind, events, func() (err error) {
		next, err = c.end(caller, &r, txn.Aborted, initProducer)
		return err
	})
	if err == nil && before.State == txn.Ongoing && before.Age >= loggedAge {
		c.broker.LogChange(caller.Requester(), nil, "a new producer or an operator has aborted a transaction",
			"transactional_id", r.ID, "age", before.Age)
	}
	return next, err
}

// EndTransaction serves EndTxn. outcome is txn.Committed or txn.Aborted. It returns the producer id and epoch for the
// next transaction.
func (c *Coordinator) EndTransaction(caller *broker.Caller, r txn.Request, outcome txn.State) (txn.Producer, error) {
	if err := caller.CheckTransactionalID(api.PermissionWrite, r.ID); err != nil {
		return txn.NoProducer, err
	}
	return c.end(caller, &r, outcome, func(m *txn.Machine, now time.Time) (statelog.Change, txn.Producer, error) {
		return m.End(now, r, outcome)
	})
}

// end is the common part of EndTxn and InitProducerId, which both end any open transaction of r.ID. The callback
// computes the records to append and the next producer epoch, and end commits the records. Aborts, and commits without
// consumer offsets, succeed even on a full disk.
func (c *Coordinator) end(caller *broker.Caller, r *txn.Request, outcome txn.State,
	decide func(*txn.Machine, time.Time) (statelog.Change, txn.Producer, error)) (txn.Producer, error) {
	var next txn.Producer
	makeChange := func(m *txn.Machine, now time.Time) (change statelog.Change, err error) {
		// runner.Force appends even on a full disk, so check for space here.
		outOfSpace := errors.Is(c.node.Refusal(), core.ErrDiskFull) && !m.EndsWithoutFreeSpace(r.ID, outcome)
		current, _ := m.Transaction(now, r.ID)
		if outOfSpace && current.State == txn.Ongoing {
			return change, core.ErrDiskFull
		}
		change, next, err = decide(m, now)
		// planted.Bug is true only in test builds that inject a deliberate bug.
		if planted.Bug("commit without offsets") {
			change.Records = nil
		}
		// A retried or rejected request writes nothing, so it gets its usual response even on a full disk.
		wouldWrite := len(change.Control) > 0 || errors.Is(err, txn.ErrNeedsProducerID)
		if outOfSpace && wouldWrite {
			return statelog.Change{}, core.ErrDiskFull
		}
		return change, err
	}
	defer caller.Meter.Timer.Begin(slow.Commit).End()
	err := c.runner.Force(c.limits.Aborted, makeChange)
	if errors.Is(err, txn.ErrNeedsProducerID) {
		// The transactional id is new, or needs to replace its producer id. Allocate one, and try again.
		id, failed := caller.NewProducerID(r.ID)
		if failed != nil {
			return txn.NoProducer, c.groupError(failed)
		}
		r.NewID = &id
		err = c.runner.Force(c.limits.Aborted, makeChange)
	}
	if planted.Bug("refused commit succeeds") {
		err = nil
	}
	if err != nil {
		return txn.NoProducer, c.groupError(err)
	}
	return next, nil
}

// Values for the last argument of [txn.Machine.Add], which says whether to let a transaction commit consumer offsets.
const (
	allowOffsetCommits = true
	partitionsOnly     = false
)

// AddPartitions serves AddPartitionsToTxn, and adds either all partitions or none. It requires write permission on
// their topics. If it fails because of particular partitions, err is nil, and refused holds an error or nil for each
// one.
func (c *Coordinator) AddPartitions(
	caller *broker.Caller, r txn.Request, partitions []broker.PartitionRef,
) (refused []error, err error) {
	if err := caller.CheckTransactionalID(api.PermissionWrite, r.ID); err != nil {
		return nil, err
	}
	if err := c.runner.Load(c.limits.Stopping); err != nil { // otherwise a name could still mean a deleted topic
		return nil, c.groupError(err)
	}
	numbers := make([]uint32, len(partitions))
	refused = make([]error, len(partitions))
	for i := range partitions {
		numbers[i], refused[i] = caller.ResolveOnLeader(api.PermissionWrite, &partitions[i])
		if isNodeError(refused[i]) {
			return nil, c.groupError(refused[i])
		}
	}
	if cmp.Or(refused...) != nil {
		return refused, nil
	}
	defer caller.Meter.Timer.Begin(slow.Commit).End()
	err = c.runner.Write(c.limits.Aborted, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		return m.Add(now, r, numbers, partitionsOnly)
	})
	return nil, c.groupError(err)
}

// AddGroup serves AddOffsetsToTxn, which allows a transaction to commit offsets. It requires read permission on the
// group.
func (c *Coordinator) AddGroup(caller *broker.Caller, r txn.Request, group string) error {
	if err := caller.CheckTransactionalID(api.PermissionWrite, r.ID); err != nil {
		return err
	}
	return c.write(caller, api.PermissionRead, group, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		return m.Add(now, r, nil, allowOffsetCommits)
	})
}

// AddOffsets serves TxnOffsetCommit. It is like [Coordinator.Commit], but the offsets take effect only when the
// transaction commits.
func (c *Coordinator) AddOffsets(
	caller *broker.Caller, r txn.Request, group string, sender groups.Sender, offsets []Offset,
) error {
	if err := caller.CheckTransactionalID(api.PermissionWrite, r.ID); err != nil {
		return err
	}
	commit := &groups.CommitRequest{Sender: sender}
	add := func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		if !slices.ContainsFunc(offsets, func(o Offset) bool { return o.Err == nil }) {
			return statelog.Change{}, nil
		}
		return m.AddOffsets(now, r, group, commit)
	}
	write := func() error {
		if byNonMember := sender.Generation < 0; byNonMember {
			caller.CountChange("offsets set", "group="+group)
		}
		return c.write(caller, api.PermissionRead, group, add)
	}
	return c.commit(caller, group, commit, offsets, write)
}

// Append serves a Produce request with a transactional id. It checks that the transactional batches belong to the open
// transaction, and passes all batches to the broker, where each succeeds or fails independently.
func (c *Coordinator) Append(caller *broker.Caller, t broker.Transaction, a *broker.Append) {
	r := txn.Request{ID: t.ID, V2: t.V2}
	forbidden := caller.CheckTransactionalID(api.PermissionWrite, r.ID)
	// Collect the transactional batches. They must all come from the same producer id and epoch.
	var batches []*broker.Batch
	var partitions []uint32
	var refused error
	for i := range a.Batches {
		b := &a.Batches[i]
		b.Err = cmp.Or(b.Err, forbidden)
		h, err := batch.ParseHeader(b.Body)
		if cmp.Or(b.Err, b.Malformed, err) != nil || !h.Transactional() || h.ProducerID < 0 {
			continue // the broker appends no such batch to a transaction
		}
		if _, b.Err = caller.ResolveOnLeader(api.PermissionWrite, &b.To); b.Err != nil {
			continue
		}
		sender := txn.Producer{ID: h.ProducerID, Epoch: h.ProducerEpoch}
		if len(batches) > 0 && sender != r.Producer {
			refused = errcode.WrongProducerID
		}
		r.Producer = sender
		batches = append(batches, b)
		partitions = append(partitions, b.To.Number())
	}
	var missing []uint32
	if refused == nil && len(batches) > 0 {
		wait := caller.Meter.Timer.Begin(slow.Commit)
		missing, refused = c.verifyProduce(r, partitions)
		wait.End()
	}
	// missing lists the partitions that are not in the transaction, in the same order as the batches.
	for _, b := range batches {
		b.Err = c.appendError(refused)
		if refused == nil && len(missing) > 0 && missing[0] == b.To.Number() {
			b.Err, missing = errcode.NotInTransaction, missing[1:]
		}
	}
	c.broker.AppendTransactional(caller, a)
}

// verifyProduce checks the producer of a transactional Produce request, and returns the partitions that were not
// added to its transaction. With transaction version 2 (KIP-890), it adds them instead.
func (c *Coordinator) verifyProduce(r txn.Request, partitions []uint32) (missing []uint32, err error) {
	check := func(m *txn.Machine, _ time.Time) (err error) {
		missing, err = m.Missing(r, partitions)
		return err
	}
	// Possibly stale state is enough to accept the request, because the replication core checks each batch again.
	if c.runner.Peek(check) == nil && len(missing) == 0 {
		return nil, nil
	}
	if r.V2 {
		return nil, c.addPartitionsImplicitly(r, partitions)
	}
	// Before rejecting the request, check again on state that is confirmed to be up to date.
	err = c.runner.Read(c.limits.Stopping, check)
	return missing, err
}

// addPartitionsImplicitly adds the partitions of a Produce request to its transaction (KIP-890). It normally does not
// wait for the commit, so that the request's batches can share a log entry with this change.
func (c *Coordinator) addPartitionsImplicitly(r txn.Request, partitions []uint32) error {
	var refused error
	err := c.runner.Begin(c.limits.Stopping, func(m *txn.Machine, now time.Time) (change statelog.Change) {
		change, refused = m.Add(now, r, partitions, partitionsOnly)
		change.MoreFollows = refused == nil
		return change
	})
	if err != nil || refused == nil {
		return err
	}
	// The refusal may rest on stale state, so try again, and this time wait for the commit.
	return c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
		return m.Add(now, r, partitions, partitionsOnly)
	})
}

// appendError converts an error from the check of a transaction to an error for a Produce response. Bare error codes,
// which come from the state machine, are returned unchanged.
func (c *Coordinator) appendError(err error) error {
	if _, refused := err.(errcode.Kind); refused {
		return err
	}
	return c.broker.Error(err)
}

// Transaction describes a transactional id, unless Err is set.
type Transaction struct {
	txn.Description
	Err error
}

// DescribeTransactions describes transactional ids. It requires describe permission on each of them.
func (c *Coordinator) DescribeTransactions(caller *broker.Caller, ids []string) []Transaction {
	all := make([]Transaction, len(ids))
	failed := c.groupError(c.runner.Read(c.limits.Stopping, func(m *txn.Machine, now time.Time) error {
		for i, id := range ids {
			var exists bool
			if all[i].Description, exists = m.Transaction(now, id); !exists {
				all[i].Err = errcode.UnknownTransactionalID
			}
		}
		return nil
	}))
	for i, id := range ids {
		if id == "" {
			all[i].Err = errcode.InvalidRequest
		}
		if err := cmp.Or(caller.CheckTransactionalID(api.PermissionDescribe, id), failed, all[i].Err); err != nil {
			all[i] = Transaction{txn.Description{ID: id}, err}
		}
	}
	return all
}

// ListTransactions returns the transactional ids that the caller may describe and for which matches returns true,
// sorted by name. It fails with a resource-limit error or with NotCoordinator.
func (c *Coordinator) ListTransactions(
	caller *broker.Caller, matches func(*txn.Description) bool,
) ([]txn.Description, error) {
	const onlyOpen = false
	return c.listTransactions(caller, onlyOpen, matches)
}

// listTransactions is [Coordinator.ListTransactions]. With onlyOpen, it does not visit the ids without a transaction.
func (c *Coordinator) listTransactions(
	caller *broker.Caller, onlyOpen bool, matches func(*txn.Description) bool,
) (all []txn.Description, err error) {
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return nil, err
	}
	defer leave()
	count := c.measure(func(m *txn.Machine) int {
		if onlyOpen {
			return m.Stats(c.now()).Open
		}
		return m.Stats(c.now()).IDs
	})
	if err := caller.Meter.Take(count * responseItemMemory); err != nil {
		return nil, err
	}
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, now time.Time) error {
		if onlyOpen {
			all = slices.Collect(maps.Values(m.OpenByProducer(now)))
		} else {
			all = m.Transactions(now)
		}
		return nil
	})
	if err != nil {
		return nil, errcode.New(errcode.NotCoordinator, "%v", err)
	}
	all = slices.DeleteFunc(all, func(d txn.Description) bool {
		return !caller.MayUseTransactionalID(api.PermissionDescribe, d.ID) || !matches(&d)
	})
	slices.SortFunc(all, func(a, b txn.Description) int { return cmp.Compare(a.ID, b.ID) })
	return all, nil
}

// TransactionStats returns statistics about transactions, or the zero value on a follower. It checks no permissions.
func (c *Coordinator) TransactionStats() txn.Stats { return peek(c, (*txn.Machine).Stats) }

// timeoutInterval is how often the leader looks for transactions that have exceeded their timeout.
const timeoutInterval = 250 * time.Millisecond

// abortOverdue runs until the server stops, and aborts transactions that have exceeded their timeout.
func (c *Coordinator) abortOverdue() {
	for c.scheduler.Sleep(c.limits.Stopping, timeoutInterval) == nil {
		for ids := peek(c, (*txn.Machine).Overdue); len(ids) > 0; ids = peek(c, (*txn.Machine).Overdue) {
			// Force appends even on a full disk.
			err := c.runner.Force(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
				return m.AbortOverdue(now), nil
			})
			if err != nil {
				break // the next search tries again
			}
			c.logger.Info("transactions have timed out", "count", len(ids), "first_transactional_id", ids[0])
		}
	}
}

// expireIDs deletes the transactional ids that have expired.
func (c *Coordinator) expireIDs() {
	anyExpired := func(m *txn.Machine, now time.Time) bool { return len(m.ExpireIDs(now).Control) > 0 } // a dry run
	// Each round writes a limited number of tombstones.
	for peek(c, anyExpired) {
		err := c.runner.Write(c.limits.Stopping, func(m *txn.Machine, now time.Time) (statelog.Change, error) {
			return m.ExpireIDs(now), nil
		})
		if err != nil {
			c.logger.Warn("cannot delete expired transactional ids", "err", err)
			return
		}
	}
}
