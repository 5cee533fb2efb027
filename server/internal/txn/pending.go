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

// Each pending offset has a separate record, so that a request writes only its own offsets.

// pendingPrefix begins the key of such a record.
const pendingPrefix = "to"

// pendingOffset is an offset of an open transaction.
type pendingOffset struct {
	groups.PendingOffset
	restored bool // a new cluster has aborted the transaction; only the record is left
}

// pendingBytes returns at least the length of the record for an offset of an id.
func pendingBytes(id string, o groups.PendingOffset) int {
	const overhead = 100
	return overhead + len(id) + len(o.Key) + len(o.Value) + len(o.Header)
}

func pendingKey(id string, o groups.PendingOffset) []byte {
	return append(kbin.AppendString([]byte(pendingPrefix), id), o.Key...)
}

// pendingRecord returns the record of an offset that the cluster with this founding writes.
func pendingRecord(id string, o groups.PendingOffset, bootstrap uint64) batch.Record {
	value := kbin.AppendInt64([]byte{recordVersion}, int64(bootstrap))
	return batch.Record{Key: pendingKey(id, o), Value: kbin.AppendBytes(kbin.AppendBytes(value, o.Value), o.Header)}
}

// dropPending adds tombstones for the pending offsets of an id to a change, and returns the offsets.
func (m *Machine) dropPending(c *statelog.Change, id string) (offsets []groups.PendingOffset) {
	for _, key := range slices.Sorted(maps.Keys(m.pending[id])) {
		o := m.pending[id][key].PendingOffset
		c.Control, offsets = append(c.Control, batch.Record{Key: pendingKey(id, o)}), append(offsets, o)
	}
	return offsets
}

// applyPending applies the record of a pending offset. The key lacks its prefix.
func (m *Machine) applyPending(key, value []byte) error {
	k, v := kbin.Reader{Src: key}, kbin.Reader{Src: value}
	id := k.String()
	name := string(k.Src)
	m.removePending(id, name)
	if value == nil {
		return nil
	}
	version, restored := v.Int8(), uint64(v.Int64()) != m.config.BootstrapID()
	o := groups.PendingOffset{Key: []byte(name), Value: bytes.Clone(v.Bytes()), Header: bytes.Clone(v.Bytes())}
	if !k.Ok() || !v.Ok() || version != recordVersion {
		return errors.New("the record of a pending offset is malformed")
	}
	if m.pending[id] == nil {
		m.pending[id] = map[string]pendingOffset{}
	}
	m.pending[id][name] = pendingOffset{o, restored}
	if !restored {
		m.unstable[name]++
	}
	return nil
}

func (m *Machine) removePending(id, key string) {
	if old, exists := m.pending[id][key]; exists && !old.restored {
		m.unstable[key]--
	}
	if m.unstable[key] == 0 {
		delete(m.unstable, key)
	}
	delete(m.pending[id], key)
	if len(m.pending[id]) == 0 {
		delete(m.pending, id)
	}
}

// Unstable reports whether an open transaction has an offset for a group in a partition.
func (m *Machine) Unstable(group string, p groups.Partition) bool {
	return len(m.unstable) > 0 && m.unstable[string(groups.OffsetKey(group, p))] > 0
}
