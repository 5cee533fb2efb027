package coordinator

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/txn"
)

// maxListedBytes limits the JSON size of a list of transactions, so that it fits into one frame of Zue's protocol.
const maxListedBytes = 4 << 20

// handleTransactions registers the admin operations that list and abort transactions.
func (c *Coordinator) handleTransactions() {
	broker.Handle(c.broker, api.ListTransactions, c.listOpenTransactions)
	broker.Handle(c.broker, api.AbortTransaction, c.abortTransaction)
}

// listOpenTransactions returns the open transactions that the caller may describe, oldest first. It counts all of
// them, but stops listing them at maxListedBytes.
func (c *Coordinator) listOpenTransactions(caller *broker.Caller, _ api.None) (api.TransactionList, error) {
	const onlyOpen = true
	open, err := c.listTransactions(caller, onlyOpen, func(d *txn.Description) bool { return d.State == txn.Ongoing })
	if err != nil {
		return api.TransactionList{}, err
	}
	slices.SortStableFunc(open, func(a, b txn.Description) int { return cmp.Compare(a.Started, b.Started) })
	list := api.TransactionList{Count: len(open), Transactions: []api.Transaction{}}
	for i, size := 0, 0; i < len(open) && size < maxListedBytes; i++ {
		t := describeTransaction(caller, &open[i])
		// Estimate the size in JSON. A partition index is assumed to need as many bytes as an escaped character.
		memory := escapeFactor*(len(t.ID)+len(open[i].Partitions)) + (1+len(t.Partitions))*jsonItemMemory
		if err := caller.Meter.Take(memory); err != nil {
			return api.TransactionList{}, err
		}
		size += memory
		list.Transactions = append(list.Transactions, t)
	}
	return list, nil
}

// describeTransaction converts a transaction to the form of the admin API, without the topics that are hidden from the
// caller.
func describeTransaction(caller *broker.Caller, d *txn.Description) api.Transaction {
	t := api.Transaction{
		ID:            d.ID,
		StartedMillis: d.Started,
		AgeMillis:     d.Age.Milliseconds(),
		TimeoutMillis: d.Timeout.Milliseconds(),
		Partitions:    map[string][]int32{},
		MayAbort:      caller.MayUseTransactionalID(api.PermissionWrite, d.ID),
	}
	for _, number := range d.Partitions {
		if topic, index, visible := caller.PartitionName(number); visible {
			t.Partitions[topic] = append(t.Partitions[topic], index)
		}
	}
	// As in Kafka, a transaction that commits offsets includes a partition of __consumer_offsets.
	if d.WithOffsets && caller.Allows(api.PermissionDescribe, wire.OffsetsTopic) {
		t.Partitions[wire.OffsetsTopic] = []int32{0}
	}
	return t
}

// abortTransaction aborts an open transaction and fences its producer. Like Kafka's forceTerminateTransaction, it does
// so by initializing a new producer with the same transactional id.
func (c *Coordinator) abortTransaction(caller *broker.Caller, t api.TransactionalID) (none api.None, err error) {
	if err := caller.CheckTransactionalID(api.PermissionWrite, t.ID); err != nil {
		return none, err
	}
	switch d := c.DescribeTransactions(caller, []string{t.ID})[0]; {
	case errors.Is(d.Err, errcode.UnknownTransactionalID):
		return none, errcode.New(errcode.UnknownTransactionalID, "transactional id %.250q does not exist", t.ID)
	case d.Err != nil:
		return none, d.Err
	case d.State != txn.Ongoing:
		return none, errcode.New(errcode.UnknownTransactionalID,
			"transactional id %.250q has no open transaction", t.ID)
	case t.StartedMillis != 0 && t.StartedMillis != d.Started:
		return none, errcode.New(errcode.UnknownTransactionalID,
			"that transaction of %.250q has ended, and its producer has begun another one", t.ID)
	}
	const timeout = time.Millisecond // the new producer begins no transaction, and each server allows this timeout
	_, err = c.initTransactionsAs(audit.Cleanup, caller, txn.Request{ID: t.ID, Producer: txn.NoProducer}, timeout)
	return none, err
}
