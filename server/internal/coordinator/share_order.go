package coordinator

import (
	"cmp"
	"time"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/keyorder"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/server/internal/txn"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// keyBytes is the size of the records after which a read of keys ends.
	keyBytes = 4 << 20
	// maxBlockedKeys limits the list of blocked keys, each of which takes a read, and blockedKeyMemory bytes.
	maxBlockedKeys, blockedKeyMemory = 100, 1 << 10
)

// readKeys reads the keys that a group with order by key has asked for, and reports whether the fetch should try again.
func (f *shareFetch) readKeys(reads []share.KeyRead) (again bool) {
	c := f.coordinator
	for i := range reads {
		read, bytes := &reads[i], 0
		wanted := make([]broker.OffsetRange, len(read.Ranges))
		for k, r := range read.Ranges {
			wanted[k] = broker.OffsetRange{First: r.First, End: r.End}
		}
		p := f.readable[read.Position]
		var err error
		read.ReadUpTo, err = broker.EachRecord(f.caller, p.Ref, wanted, read.Committed, func(r *batch.Record) bool {
			read.Keys = append(read.Keys, share.OffsetKey{Offset: r.Offset, Key: keyorder.Of(r.Key)})
			bytes += len(r.Key) + len(r.Value)
			return read.MaxKeys == 0 || len(read.Keys) < read.MaxKeys && bytes < keyBytes
		})
		if err != nil && (read.MaxKeys == 0 || len(read.Keys) == 0) {
			if len(p.Locked) == 0 { // otherwise the next request runs into the error again
				p.Err = err
			}
			continue
		}
		read.LogStart = c.logStart(read.Partition)
		// If the state is no longer loaded, the next attempt loads it.
		learned, err := tryPeek(c, func(m *txn.Machine, _ time.Time) bool { return share.LearnKeys(m.Shares, f.Group, read) })
		again = again || learned || err != nil
		read.Keys = nil
	}
	return again
}

// blockedKey is a blocked key with its partition.
type blockedKey struct {
	share.BlockedKey
	partition broker.PartitionRef
}

// compareBlocked puts the failed jobs first, and then those for which the most others wait.
func compareBlocked(a, b blockedKey) int {
	rank := func(k blockedKey) int {
		if k.Failed {
			return 0
		}
		return 1
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(b.Waiting, a.Waiting),
		cmp.Compare(a.partition.Number(), b.partition.Number()), cmp.Compare(a.Offset, b.Offset))
}

// listBlockedKeys serves [api.ListBlockedKeys].
func listBlockedKeys(c *Coordinator, caller *broker.Caller, g api.GroupName) (result api.BlockedKeys, err error) {
	if err := caller.CheckGroup(api.PermissionDescribe, g.Group); err != nil {
		return result, err
	}
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return result, err
	}
	defer leave()
	queues, _, err := c.sharePartitionsOf(caller, g.Group)
	if err = cmp.Or(err, caller.Meter.Take(maxBlockedKeys*blockedKeyMemory)); err != nil {
		return result, err
	}
	c.expireJobs(g.Group)
	first := top.New(maxBlockedKeys, compareBlocked)
	err = c.runner.Read(c.limits.Stopping, func(m *txn.Machine, _ time.Time) error {
		if m.Overview(g.Group).Kind != groups.Share {
			return errcode.New(errcode.UnknownGroup, "there is no share group %.250q", g.Group)
		}
		result.Ordered = m.Shares.Settings(g.Group).Ordering.ByKey
		for _, q := range queues {
			blockage := share.BlockageOf(m.Shares, g.Group, q.Partition.Number())
			result.Count += blockage.Keys
			result.Full = result.Full || blockage.Full
			share.BlockedKeys(m.Shares, g.Group, q.Partition.Number(), maxBlockedKeys, func(k share.BlockedKey) {
				first.Add(blockedKey{k, q.Partition})
			})
		}
		return nil
	})
	if err != nil {
		return result, err
	}
	result.Keys = []api.BlockedKey{}
	for _, k := range first.Sorted() {
		shown := api.BlockedKey{
			Topic: k.partition.Topic(), Partition: k.partition.Index(), Offset: k.Offset, State: k.State, Waiting: k.Waiting,
		}
		if caller.Allows(api.PermissionRead, shown.Topic) {
			at := []broker.OffsetRange{{First: k.Offset, End: k.Offset + 1}}
			// The job is listed even if its record cannot be read.
			_, _ = broker.EachRecord(caller, k.partition, at, false, func(r *batch.Record) bool {
				shown.Key = api.ExcerptOf(r.Key)
				return true
			})
		}
		result.Keys = append(result.Keys, shown)
	}
	return result, nil
}

// Blockages returns, by share group, the number of keys that failed jobs block, and that of the partitions whose lines are
// full. It returns nil on a follower, and checks no permissions.
func Blockages(c *Coordinator) (keys, fullPartitions map[string]int) {
	peek(c, func(m *txn.Machine, _ time.Time) bool {
		keys, fullPartitions = share.Blockages(m.Shares, c.deleted)
		return true
	})
	return keys, fullPartitions
}
