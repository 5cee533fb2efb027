package share

import (
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/storage/batch"
)

// This file writes and reads the records that FORMAT.md describes.

const (
	// KeyPrefix is the first byte of the key of each share group record in __consumer_offsets. The second byte is
	// queueKind for a partition's delivery state, or snapshotKind for the snapshot of its delayed and failed offsets.
	KeyPrefix               = 'q'
	queueKind, snapshotKind = 'p', 's'
	// version is the format version, which is the first byte of the value of each share group record.
	// The delivery state of a group with safe defaults has safeVersion instead, with the same fields.
	version, safeVersion = 2, 3
	// A range of in-flight offsets is saved with one status number. Its lowest runFlagBits bits hold these flags, and
	// the other bits hold the count of failed deliveries.
	lockedFlag, retryFlag, runFlagBits = 1, 2, 2
)

// key returns the key of one of a share-partition's two records in __consumer_offsets. kind is queueKind for its
// delivery state, or snapshotKind for the list of its delayed and failed offsets.
func (q *queue) key(kind byte) []byte {
	key := append(make([]byte, 0, 8+len(q.group.name)), KeyPrefix, kind)
	return kbin.AppendUint32(kbin.AppendString(key, q.group.name), q.partition)
}

// save adds the records with the partition's delivery state to c, and returns their size in bytes. It does nothing if
// the state is unchanged or was deleted.
func (q *queue) save(c *statelog.Change) (size int) {
	if !q.unsaved || q.group.queues[q.partition] != q {
		return 0
	}
	before := len(c.Control)
	c.Control = append(c.Control, batch.Record{Key: q.key(queueKind), Value: q.encode()})
	// The list of delayed and failed offsets can be long, so it has its own record, which is rewritten less often.
	if q.parked.staleSnapshot {
		c.Control = append(c.Control, batch.Record{Key: q.key(snapshotKind), Value: q.encodeSnapshot()})
	}
	q.unsaved = false
	q.parked.staleSnapshot = false
	// Once c is committed, report the records on which the group has given up without a dead letter.
	q.reportDrops(c)
	return batch.Size(c.Control[before:], 0)
}

// saveLater schedules the partition's delivery state to be saved by a later [Machine.Tick], if it has changed.
func (q *queue) saveLater() {
	if q.unsaved && !q.saveScheduled {
		q.saveScheduled = true
		q.group.machine.unsaved = append(q.group.machine.unsaved, q)
	}
}

// reportDrops arranges a call of [Config.Dropped] for when c is committed. The call reports the records that the group
// has given up on, without a dead letter, since the last save.
func (q *queue) reportDrops(c *statelog.Change) {
	drops := q.unreportedDrops
	report := q.group.machine.config.Dropped
	q.unreportedDrops = nil
	if len(drops) == 0 || report == nil {
		return
	}
	c.Responses = append(c.Responses, func(err error) {
		if err == nil {
			report(drops)
		}
	})
}

// deleteRecords adds tombstones for the partition's saved delivery state to c.
func (q *queue) deleteRecords(c *statelog.Change) {
	c.Control = append(c.Control, batch.Record{Key: q.key(queueKind)}, batch.Record{Key: q.key(snapshotKind)})
}

func appendUvarints(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// encode returns the value of the record that stores the partition's delivery state. See FORMAT.md.
func (q *queue) encode() []byte {
	b := append(make([]byte, 0, 32+len(q.group.quotaOwner)+3*len(q.inFlight)), version)
	if q.group.safeDefaults {
		b[0] = safeVersion
	}
	b = kbin.AppendString(b, q.group.quotaOwner)
	b = appendUvarints(b, uint64(q.initialPartitionCount), q.deliveredUpTo)
	b = appendUvarints(b, q.evictedFailures.deadLettered, q.evictedFailures.dropped)
	// The delayed and failed offsets have a separate snapshot record. Only the changes since then go here.
	b = q.group.machine.appendSpans(b, q.parked.edits)
	return appendInFlight(b, q.inFlight)
}

// appendInFlight encodes sorted ranges of in-flight offsets, and appends them to b. Each is stored as its distance from
// the previous range, its length and its status. Adjacent ranges with the same state are merged.
func appendInFlight(b []byte, runs []inFlightRun) []byte {
	previousEnd := uint64(0)
	for i := 0; i < len(runs); {
		r := runs[i]
		for i++; i < len(runs) && r.continuesWith(&runs[i]); i++ {
			r.end = runs[i].end
		}
		b = appendUvarints(b, r.first-previousEnd, r.end-r.first, r.status())
		// Only the locks of HTTP workers are saved, as a hash of the holder's name.
		if r.lock.durable() {
			b = binary.BigEndian.AppendUint64(b, r.lock.holderHash)
		}
		previousEnd = r.end
	}
	return b
}

// status packs the count of failed deliveries and the locked and retry flags into one number, for saving.
func (r *inFlightRun) status() uint64 {
	status := uint64(r.failures) << runFlagBits
	if r.lock.durable() {
		status |= lockedFlag
	}
	if r.retry {
		status |= retryFlag
	}
	return status
}

// continuesWith reports whether two ranges of in-flight offsets can be saved as one: the second begins where r ends,
// and has the same delivery count, flags and saved lock.
func (r *inFlightRun) continuesWith(next *inFlightRun) bool {
	return next.first == r.end && next.status() == r.status() && next.lock.savedHash() == r.lock.savedHash()
}

// encodeSnapshot encodes all offsets that are withheld from delivery, such as delayed and failed ones. If there are
// none, it returns nil, which is saved as a tombstone.
func (q *queue) encodeSnapshot() []byte {
	if len(q.parked.spans) == 0 {
		return nil
	}
	return q.group.machine.appendSpans([]byte{version}, q.parked.spans)
}

// appendSpans encodes offset ranges with their states and remaining delays, and appends them to b. They need not be
// sorted.
func (m *Machine) appendSpans(b []byte, spans []parkedSpan) []byte {
	b = appendUvarints(b, uint64(len(spans)))
	if len(spans) == 0 {
		return b
	}
	// Save an upper bound for the current time, so that the next leader can tell how much of each delay has passed.
	_, savedAt := m.config.Clocks(m.now)
	b = appendUvarints(b, uint64(savedAt))
	end := uint64(0)
	for _, s := range spans {
		b = kbin.AppendVarlong(b, int64(s.first-end))
		b = appendUvarints(b, s.length(), uint64(s.state))
		if s.state.keepsFailureCount() {
			b = appendUvarints(b, uint64(s.failures))
		}
		if s.state == delayed {
			remaining := max(s.due-m.uptime(), 0)
			b = appendUvarints(b, uint64((remaining+time.Millisecond-1)/time.Millisecond))
		}
		end = s.end
	}
	return b
}

// recordKey is the decoded key of a share group's record in __consumer_offsets.
type recordKey struct {
	kind      byte
	group     string
	partition uint32
}

// savedSpans is a decoded list of offset ranges that are withheld from delivery. Their due fields hold the retry delays
// that remained at savedAt, which is in Unix milliseconds.
type savedSpans struct {
	savedAt int64
	spans   []parkedSpan
}

// Apply restores share group state from one record of __consumer_offsets while a leader loads that topic. Afterwards it
// ignores records, because they only repeat changes that were already made in memory. A malformed record is an error,
// because any guess could lose jobs or deliver accepted ones again.
func (m *Machine) Apply(r *batch.Record) error {
	if m.loading == nil {
		return nil
	}
	b := kbin.Reader{Src: r.Key}
	// The key begins with KeyPrefix and the kind of record. The conversion to byte keeps only the kind.
	key := recordKey{kind: byte(b.Int16()), group: b.String(), partition: b.Uint32()}
	known := b.Ok() && (key.kind == queueKind || key.kind == snapshotKind)
	if !known || !m.load(key, r.Value) {
		return fmt.Errorf("the record of the share group %q for partition number %d is malformed",
			key.group, key.partition)
	}
	return nil
}

// load restores share group state from one saved record, and reports whether the record is well-formed. A partition has
// two records: its delivery state, and a snapshot of its delayed and failed offsets. They can come in either order
// after compaction, so their offset ranges wait in m.loading until finishLoad combines them.
func (m *Machine) load(key recordKey, value []byte) bool {
	if value == nil {
		m.unload(key)
		return true
	}
	b := decoder{Reader: kbin.Reader{Src: value}}
	savedVersion := b.Int8()
	safeDefaults := savedVersion == safeVersion && key.kind == queueKind
	if savedVersion != version && !safeDefaults {
		return false
	}
	if key.kind == snapshotKind {
		m.loading[key] = b.spans()
		return b.Ok()
	}
	owner := b.String()
	g := m.groups[key.group]
	if g == nil {
		g = m.addGroup(key.group, owner)
	}
	g.safeDefaults = safeDefaults
	q := g.queues[key.partition]
	if q == nil {
		q = g.addQueue(key.partition)
	}
	m.loading[key] = q.decode(&b)
	return b.Ok()
}

// unload applies the tombstone of a record during the load. A group is removed together with its last partition.
func (m *Machine) unload(key recordKey) {
	delete(m.loading, key)
	q := m.queue(key.group, key.partition)
	if q == nil || key.kind != queueKind {
		return
	}
	q.remove()
	if len(q.group.queues) == 0 {
		q.group.delete()
	}
}

// decode loads a share group's delivery state for one partition from b, which must be positioned after the owner field.
// The delayed and failed offsets are stored in a separate snapshot record. decode returns the changes since that
// snapshot, for the caller to apply.
func (q *queue) decode(b *decoder) savedSpans {
	q.clearInFlight()
	q.initialPartitionCount = int32(b.uvarintUpTo(math.MaxInt32))
	q.deliveredUpTo = b.uvarintUpTo(math.MaxInt64)
	q.evictedFailures.deadLettered = b.uvarintUpTo(math.MaxUint64)
	q.evictedFailures.dropped = b.uvarintUpTo(math.MaxUint64)
	edits := b.spans()
	q.decodeInFlight(b)
	return edits
}

// decodeInFlight loads the partition's ranges of in-flight offsets from the rest of b. Each is stored as its distance
// from the previous range, its length, and a status that packs its count of failed deliveries with two flags.
func (q *queue) decodeInFlight(b *decoder) {
	previousEnd := uint64(0)
	for b.more() {
		r := inFlightRun{first: previousEnd + b.uvarintUpTo(q.deliveredUpTo-previousEnd)}
		maxLength := min(q.deliveredUpTo-r.first, uint64(maxPending-q.inFlightCount))
		r.end = r.first + b.uvarintUpTo(maxLength)
		status := b.uvarintUpTo(math.MaxInt16 << runFlagBits)
		r.failures = int(status >> runFlagBits)
		r.retry = status&retryFlag != 0
		if status&lockedFlag != 0 {
			// Only the locks of HTTP workers are saved, as a hash of the holder's name.
			r.lock = &lock{holder: Holder{IsHTTPWorker: true}, holderHash: uint64(b.Int64()), restored: true}
		}
		if r.first == r.end {
			b.fail()
			break
		}
		q.insert(r)
		previousEnd = r.end
	}
}

// spans decodes a list of offset ranges that was encoded by appendSpans.
func (b *decoder) spans() (saved savedSpans) {
	count := b.uvarintUpTo(uint64(len(b.Src)))
	if count == 0 {
		return saved
	}
	saved.savedAt = int64(b.uvarintUpTo(math.MaxInt64))
	end := uint64(0)
	for range count {
		// Each range begins at a signed distance from the end of the previous one.
		s := parkedSpan{first: min(end+uint64(b.Varlong()), math.MaxInt64)}
		s.end = s.first + b.uvarintUpTo(math.MaxInt64-s.first)
		s.state = State(b.uvarintUpTo(uint64(stateCount - 1)))
		if s.state.keepsFailureCount() {
			s.failures = int32(b.uvarintUpTo(math.MaxInt16))
		}
		if s.state == delayed {
			s.due = time.Duration(b.uvarintUpTo(uint64(MaxDelay.Milliseconds()))) * time.Millisecond
		}
		tooLong := s.state.keepsFailureCount() && s.length() > maxPending
		if s.length() == 0 || tooLong {
			b.fail()
			break
		}
		saved.spans = append(saved.spans, s)
		end = s.end
	}
	return saved
}

// finishLoad runs once a leader has read all saved share group records. It rebuilds each partition's delayed and failed
// offsets from their snapshot and the later edits. It also starts the timers of retry delays, and gives each restored
// lock a full timeout.
func (m *Machine) finishLoad() {
	m.loadedAt = m.now
	for name, g := range m.groups {
		until := m.now.Add(g.settings().LockDuration)
		for number, q := range g.queues {
			snapshot := m.loading[recordKey{snapshotKind, name, number}]
			laterEdits := m.loading[recordKey{queueKind, name, number}]
			q.restoreSpans(snapshot)
			q.parked.edits = q.restoreSpans(laterEdits) // each save repeats them until the next snapshot
			q.resolveOverlaps()
			for _, r := range q.inFlight {
				if r.lock != nil {
					r.lock.expiresAt = until
				}
			}
		}
	}
	m.loading = nil
}

// resolveOverlaps repairs a contradiction in loaded state: an offset that is withheld from delivery (parked) cannot
// also be in flight or never delivered. The contradiction arises only if a state record was lost from a damaged log.
// Such offsets are no longer withheld, because delivering a job again is better than losing it.
func (q *queue) resolveOverlaps() {
	anyState := func(State) bool { return true }
	q.removeParked(q.parked.find(q.deliveredUpTo, math.MaxUint64, anyState)...)
	for _, r := range q.inFlight {
		q.removeParked(q.parked.find(r.first, r.end, anyState)...)
	}
}

// maxClockLag is a safety margin that keeps retry delays from ending early after a change of leader. A delay is saved
// with a timestamp, which can be too early because it comes from other nodes' delayed clock reports. So if a delay
// seems to have been saved 40 s ago, the new leader counts only 25 s as elapsed.
const maxClockLag = 15 * time.Second

// restoreSpans adds ranges that were loaded from the log to the offsets that are withheld from delivery, and returns
// them. It shortens their retry delays by the time that has certainly passed since they were saved.
func (q *queue) restoreSpans(saved savedSpans) []parkedSpan {
	m := q.group.machine
	// No delay may end early, so underestimate the time that has passed: take the lower bound of the current time, and
	// subtract maxClockLag, in case the clock lagged when the ranges were saved.
	earliest, _ := m.config.Clocks(m.now)
	passedMillis := max(earliest-saved.savedAt, 0)
	passedMillis = min(max(passedMillis-maxClockLag.Milliseconds(), 0), MaxDelay.Milliseconds())
	for i := range saved.spans {
		s := &saved.spans[i]
		s.due = max(s.due-time.Duration(passedMillis)*time.Millisecond, 0)
		q.setSpan(*s)
	}
	return saved.spans
}

// decoder reads the fields of a share group record's value. After an error, all reads return zeros.
type decoder struct{ kbin.Reader }

func (b *decoder) more() bool { return b.Ok() && len(b.Src) > 0 }

// fail puts the decoder into its error state, by reading past the end.
func (b *decoder) fail() { b.Span(len(b.Src) + 1) }

// uvarintUpTo reads an unsigned varint. A value above bound is an error.
func (b *decoder) uvarintUpTo(bound uint64) uint64 {
	n, size := binary.Uvarint(b.Src)
	if size <= 0 || n > bound {
		b.fail()
		return 0
	}
	b.Span(size)
	return n
}
