package quota

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
)

// This file enforces the quota of stored bytes on the leader. docs/internals/quotas.md has the design.

const (
	// batchOverhead is what a batch costs in addition to its length: the header of its log entry, and its index rows.
	// A batch with one tiny record has only 48 bytes.
	batchOverhead = 128
	// measurePause is the time between two measurements of a prefix, as a multiple of the time that the first took.
	measurePause = 10
	// ignoredReportPause is the pause below which a report measures again, so that small prefixes are always current.
	ignoredReportPause = time.Second
	// maxTrackedPartitions limits the partitions that a prefix remembers in case they are deleted.
	maxTrackedPartitions = 100_000
	// ImpossibleOffset is an offset at which no partition ends.
	ImpossibleOffset = math.MaxInt64
)

// StorageOptions holds the dependencies of a [Storage]. All fields are required.
type StorageOptions struct {
	Quotas  func() *Set // returns the current quotas
	Log     *storage.Log
	Catalog *catalog.Reader
	Node    interface {
		Term() uint64 // 0 unless the node leads
		Size(partition uint32, u catalog.Usage) uint64
	}
	// CatchUp waits until the catalog has all committed entries.
	CatchUp   func() error
	DiskTight func() bool
	Limits    *limit.Limits
}

// Storage has the usage of the prefixes that have quotas. Its methods may be called concurrently.
type Storage struct {
	opts      StorageOptions
	prefixes  prefixAccounts // for the enforcement
	reports   usageReports   // for lists of quotas, and for metrics
	undeletes atomic.Uint64  // counts the calls of NoteUndelete
}

// NoteUndelete makes each prefix measure its topics again before its next append.
func (s *Storage) NoteUndelete() { s.undeletes.Add(1) }

// NewStorage returns a Storage that has measured nothing yet.
func NewStorage(o StorageOptions) *Storage { return &Storage{opts: o} }

// prefixAccounts has the leader's state of the quotas for prefixes.
type prefixAccounts struct {
	mu       sync.Mutex
	quotas   *Set // for which byPrefix was last pruned
	byPrefix map[string]*prefixAccount
}

// prefixAccount keeps an upper bound for the bytes that the topics with one prefix store.
type prefixAccount struct {
	// finished is the part of admitted that is no longer in flight. The node's callbacks, which must not block, add to
	// it.
	finished atomic.Int64

	mu         sync.Mutex
	admitted   int64                  // the bytes of all appends so far
	readable   int64                  // as last measured, plus the appends that were not finished then
	removed    int64                  // as last measured: no longer readable, but still on the disk
	partitions map[uint32]measurement // including deleted ones that may still have bytes on the disk

	// Appends may have bypassed the account unless these three are still those of the last measurement.
	term, undeletes uint64
	quotas          *Set
	nextMeasurement time.Time
}

// measurement describes a partition's batches after and before its local log start offset.
type measurement struct {
	readable int64     // the length of the readable batches
	batches  int64     // their number, plus those that have been admitted since
	removed  int64     // the length of the other batches, including their overhead
	appended uint64    // all bytes that the partition had ever received by then
	at       time.Time // zero if the partition was never measured
}

// account returns the account of a prefix that has a quota in the set.
func (p *prefixAccounts) account(quotas *Set, prefix string) *prefixAccount {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.quotas != quotas {
		old := p.byPrefix
		p.quotas, p.byPrefix = quotas, map[string]*prefixAccount{}
		for _, q := range quotas.Prefixes() {
			p.byPrefix[q.Prefix] = cmp.Or(old[q.Prefix], &prefixAccount{partitions: map[uint32]measurement{}})
		}
	}
	return p.byPrefix[prefix]
}

// usageReports measures prefixes in the same way as the enforcement does, but in accounts of its own, so that a report
// never delays an append.
type usageReports struct {
	mu       sync.Mutex // guards the fields of all accounts
	accounts prefixAccounts
}

// storedBytes returns the bytes that count against the quota of each prefix. If the time does not suffice for all
// prefixes, the others keep their last figures, or are missing, and come first in the next call.
func (r *usageReports) storedBytes(s *Storage) map[string]int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	quotas := s.opts.Quotas()
	prefixes := slices.DeleteFunc(slices.Clone(quotas.Prefixes()), func(q api.Quota) bool {
		return q.Name != api.StoredBytes
	})
	account := func(q api.Quota) *prefixAccount { return r.accounts.account(quotas, q.Prefix) }
	slices.SortFunc(prefixes, func(x, y api.Quota) int {
		return account(x).nextMeasurement.Compare(account(y).nextMeasurement)
	})
	used := map[string]int64{}
	began := time.Now()
	for i, q := range prefixes {
		a := account(q)
		hasTime := i == 0 || time.Since(began) < s.opts.Limits.Timeouts.Measure
		if hasTime && time.Until(a.nextMeasurement) < ignoredReportPause {
			a.measure(s, q.Prefix)
		}
		if a.nextMeasurement.IsZero() {
			continue
		}
		used[q.Prefix] = a.readable
		if a.removed > 0 && s.opts.DiskTight() {
			used[q.Prefix] += a.removed
		}
	}
	return used
}

// Holds lists the bytes that an append in flight has added to the accounts of prefixes.
type Holds []hold

type hold struct {
	account *prefixAccount
	bytes   int64
	release func() // replaces the other fields
}

// OnRelease arranges for Release to call a function, which gives back something else that the append has reserved.
func (h *Holds) OnRelease(release func()) { *h = append(*h, hold{release: release}) }

// Release marks the append as finished, so that the next measurement decides whether its bytes count.
func (h *Holds) Release() {
	for _, held := range *h {
		if held.release != nil {
			held.release()
		} else {
			held.account.finished.Add(held.bytes)
		}
	}
	*h = nil
}

// Hold counts n more bytes for each prefix of a partition's topic, or fails if one has reached its quota. The
// caller must release holds in either case.
func (s *Storage) Hold(holds *Holds, topic string, partition uint32, n int) error {
	quotas := s.opts.Quotas()
	if wire.ReservedTopic(topic) {
		return nil
	}
	// Longer prefixes come first, so that the refused batches of one team do not count for the prefix that it shares.
	for _, q := range slices.Backward(quotas.OfTopic(api.StoredBytes, topic)) {
		account := s.prefixes.account(quotas, q.Prefix)
		if err := account.admit(s, q, partition, int64(n)); err != nil {
			return err
		}
		*holds = append(*holds, hold{account: account, bytes: int64(n) + batchOverhead})
	}
	return nil
}

// admit adds a batch of n bytes for a partition, unless the prefix has reached its quota q.
func (a *prefixAccount) admit(s *Storage, q api.Quota, partition uint32, n int64) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	term, quotas := s.opts.Node.Term(), s.opts.Quotas()
	if term == 0 {
		return core.ErrNotLeader
	}
	undeletes := s.undeletes.Load()
	if term != a.term || quotas != a.quotas || undeletes != a.undeletes {
		// A new leader may not have applied the last appends of its predecessor yet.
		if err := s.opts.CatchUp(); err != nil {
			return err
		}
		a.measure(s, q.Prefix)
		a.term, a.quotas, a.undeletes = term, quotas, undeletes
	}
	err := a.check(s, q)
	if err != nil && !time.Now().Before(a.nextMeasurement) {
		a.measure(s, q.Prefix)
		err = a.check(s, q)
	}
	if err != nil {
		s.opts.Limits.Reached.PrefixQuota.Add()
		return err
	}
	a.admitted += n + batchOverhead
	a.readable += n + batchOverhead
	m := a.partitions[partition]
	m.batches++
	a.track(partition, m)
	return nil
}

func (a *prefixAccount) track(partition uint32, m measurement) {
	if _, known := a.partitions[partition]; known || len(a.partitions) < maxTrackedPartitions {
		a.partitions[partition] = m
	}
}

// check returns an error if the account has reached its quota q.
func (a *prefixAccount) check(s *Storage, q api.Quota) error {
	switch {
	case a.readable >= q.Value:
		return errcode.New(errcode.QuotaExceeded, "the topics with the prefix %q store %s, and their quota is %s: "+
			"ask for a higher quota, or shorten their retention (for tiered topics, only the local retention)",
			q.Prefix, units.Size(a.readable), units.Size(q.Value))
	case a.readable+a.removed >= q.Value && s.opts.DiskTight():
		return errcode.New(errcode.Overloaded, "the topics with the prefix %q have reached their quota of %s, "+
			"because %s of their removed records are still on the disk, which is almost full: retry later",
			q.Prefix, units.Size(q.Value), units.Size(a.removed))
	}
	return nil
}

// measure replaces the account's upper bound with what the prefix has on the disk and in flight.
func (a *prefixAccount) measure(s *Storage, prefix string) {
	began := time.Now()
	// Look at the appends in flight first, so that one that finishes meanwhile counts twice instead of not at all.
	a.readable, a.removed = a.admitted-a.finished.Load(), 0
	numbers := s.PartitionsWithPrefix(prefix)
	slices.Sort(numbers)
	maps.DeleteFunc(a.partitions, func(number uint32, _ measurement) bool { // undeleted with another prefix
		if _, hasPrefix := slices.BinarySearch(numbers, number); hasPrefix {
			return false
		}
		t, exists := s.opts.Catalog.TopicOf(number)
		return exists && !strings.HasPrefix(t.Name, prefix)
	})
	numbers = slices.AppendSeq(numbers, maps.Keys(a.partitions))
	// The time may not suffice for all partitions, so begin with the oldest measurements.
	slices.SortFunc(numbers, func(x, y uint32) int {
		return cmp.Or(a.partitions[x].at.Compare(a.partitions[y].at), cmp.Compare(x, y))
	})
	var bytes, batches int64
	for i, number := range slices.Compact(numbers) {
		hasTime := i == 0 || time.Since(began) < s.opts.Limits.Timeouts.Measure
		_, deleted := s.opts.Catalog.Deleted(number)
		m := s.bytesOnDisk(number, a.partitions[number], hasTime)
		bytes += m.readable
		batches += m.batches
		a.removed += m.removed
		a.track(number, m)
		if deleted && hasTime && m.removed == 0 {
			delete(a.partitions, number)
		}
	}
	a.readable += bytes + batches*batchOverhead
	a.nextMeasurement = time.Now().Add(measurePause * time.Since(began))
}

// bytesOnDisk measures a partition. If exact is false, or an index is damaged, it adds the appends since the last
// measurement to that one instead, and only estimates the size if there is none.
func (s *Storage) bytesOnDisk(number uint32, last measurement, exact bool) measurement {
	u, _ := s.opts.Catalog.Usage(number)
	m := last
	m.readable += int64(u.Bytes - last.appended)
	m.appended = u.Bytes
	if _, deleted := s.opts.Catalog.Deleted(number); deleted {
		u.Start, u.End = ImpossibleOffset, ImpossibleOffset
		m.removed += last.readable + last.batches*batchOverhead
		m.readable, m.batches = 0, 0
	} else if last.at.IsZero() {
		m.readable = int64(s.opts.Node.Size(number, u))
	}
	// The numbers above count a stub as its batch, although a direct topic has only the stub on the disk.
	if _, direct := s.opts.Catalog.Objects().DirectTopicOf(number); !exact && !direct {
		return m
	}
	m.at = time.Now()
	u.Start = min(max(u.Start, s.opts.Catalog.Objects().LocalLogStart(number)), u.End)
	if bytes, batches, err := s.Measure(number, u); err == nil {
		m.readable, m.batches = bytes, batches
	}
	bytes, batches, _ := s.opts.Log.PartitionBytes(number, 0, u.Start) // the log reports damage itself
	m.removed = bytes + batches*batchOverhead
	return m
}

// WithUsage adds to each quota of a prefix how much of it is in use, unless that is not known yet.
func (s *Storage) WithUsage(quotas []api.Quota) []api.QuotaUsage {
	usages := make([]api.QuotaUsage, len(quotas))
	stored := s.reports.storedBytes(s)
	for i, q := range quotas {
		usages[i].Quota = q
		switch q.Name {
		case api.PartitionCount:
			usages[i].Used = new(int64(len(s.PartitionsWithPrefix(q.Prefix))))
		case api.StoredBytes:
			if bytes, known := stored[q.Prefix]; known {
				usages[i].Used = &bytes
			}
		}
	}
	return usages
}

// PartitionsWithPrefix returns the partitions of all topics whose names have a prefix, except for internal topics.
func (s *Storage) PartitionsWithPrefix(prefix string) (numbers []uint32) {
	if t, exists := s.opts.Catalog.Lookup(prefix); exists && !wire.ReservedTopic(prefix) {
		numbers = slices.Clone(t.Partitions)
	}
	for t := range catalog.AllTopics(s.opts.Catalog, prefix) {
		if !strings.HasPrefix(t.Name, prefix) {
			break
		}
		if !wire.ReservedTopic(t.Name) {
			numbers = append(numbers, t.Partitions...)
		}
	}
	return numbers
}

// Measure computes the size and the number of a partition's batches from the segment indexes. A batch that straddles
// the log start offset counts in full.
func (s *Storage) Measure(number uint32, u catalog.Usage) (bytes, batches int64, err error) {
	first, _, found, err := s.opts.Log.Locate(number, u.Start)
	if !found || u.Start == u.End {
		return 0, 0, err
	}
	return s.opts.Log.PartitionBytes(number, first, u.End)
}
