package txn

import (
	"bytes"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/storage/batch"
)

// A pending offset is an offset that an open transaction will commit for a group. Each has its own record, so that a
// request writes only the offsets that it adds.

// pendingPrefix is the key prefix of the records that store the offset commits of open transactions.
const pendingPrefix = "to"

// pendingOffset is a consumer offset that takes effect when its transaction commits.
type pendingOffset struct {
	groups.PendingOffset
	abortedByRestore bool // a restore or recovery of the cluster has aborted the transaction; only the record is left
}

// pendingBytes returns an upper bound for the size of the record that stores a pending offset of a transactional id.
func pendingBytes(id string, o groups.PendingOffset) int {
	const overhead = 100
	return overhead + len(id) + len(o.Key) + len(o.Value) + len(o.Header)
}

// pendingKey returns the key of the record that stores a pending offset of a transactional id.
func pendingKey(id string, o groups.PendingOffset) []byte {
	return append(kbin.AppendString([]byte(pendingPrefix), id), o.Key...)
}

// pendingRecord returns the record that stores an offset commit of an open transaction. bootstrapID is a number that
// changes when a cluster is restored from a backup, so that the restored cluster recognizes the record as stale.
func pendingRecord(id string, o groups.PendingOffset, bootstrapID uint64) batch.Record {
	value := kbin.AppendInt64([]byte{recordVersion}, int64(bootstrapID))
	return batch.Record{Key: pendingKey(id, o), Value: kbin.AppendBytes(kbin.AppendBytes(value, o.Value), o.Header)}
}

// dropPending adds tombstones to c for the offset commits that wait for the transaction of the given transactional id.
// It returns these offsets.
func (m *Machine) dropPending(c *statelog.Change, id string) (offsets []groups.PendingOffset) {
	for _, key := range slices.Sorted(maps.Keys(m.pendingOffsets[id])) {
		o := m.pendingOffsets[id][key].PendingOffset
		c.Control = append(c.Control, batch.Record{Key: pendingKey(id, o)})
		offsets = append(offsets, o)
	}
	return offsets
}

// applyPending applies the record, or the tombstone, of an offset commit that waits for its transaction. key holds the
// transactional id followed by Kafka's OffsetCommitKey; the caller has removed pendingPrefix.
func (m *Machine) applyPending(key, value []byte) error {
	k, v := kbin.Reader{Src: key}, kbin.Reader{Src: value}
	id := k.String()
	name := string(k.Src)
	m.removePending(id, name)
	if value == nil {
		return nil
	}
	version := v.Int8()
	// Another bootstrap id means that the cluster was restored since, which has aborted the transaction.
	restored := uint64(v.Int64()) != m.config.BootstrapID()
	o := groups.PendingOffset{Key: []byte(name), Value: bytes.Clone(v.Bytes()), Header: bytes.Clone(v.Bytes())}
	if !k.Ok() || !v.Ok() || version != recordVersion {
		return errors.New("the record of a pending offset is malformed")
	}
	if m.pendingOffsets[id] == nil {
		m.pendingOffsets[id] = map[string]pendingOffset{}
	}
	m.pendingOffsets[id][name] = pendingOffset{o, restored}
	// OffsetFetch reports the offset as unstable while the transaction is open.
	if !restored {
		m.unstable[name]++
	}
	return nil
}

// removePending forgets a consumer offset that the transactional id has sent in a transaction, if there is one. key
// identifies the group and the partition.
func (m *Machine) removePending(id, key string) {
	// m.unstable counts only the offsets of open transactions, so not those that a restore of the cluster has aborted.
	if old, exists := m.pendingOffsets[id][key]; exists && !old.abortedByRestore {
		m.unstable[key]--
	}
	if m.unstable[key] == 0 {
		delete(m.unstable, key)
	}
	delete(m.pendingOffsets[id], key)
	if len(m.pendingOffsets[id]) == 0 {
		delete(m.pendingOffsets, id)
	}
}

// Unstable reports whether an open transaction has a pending offset commit for the group and the partition (KIP-447).
func (m *Machine) Unstable(group string, p groups.Partition) bool {
	return len(m.unstable) > 0 && m.unstable[string(groups.OffsetKey(group, p))] > 0
}
