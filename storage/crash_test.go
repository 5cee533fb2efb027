package storage

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

var (
	crashSeed   = flag.Uint64("crash.seed", 0, "run TestCrash with this seed only")
	crashSeeds  = flag.Uint64("crash.seeds", 100, "number of seeds that TestCrash runs")
	crashRounds = flag.Int("crash.rounds", 15, "how often TestCrash opens the log for each seed")
)

var errPowerOff = errors.New("power is off")

// crashRun makes random changes to a log, with random faults, crashes and restarts, and compares the log with a model.
// The seed decides everything.
type crashRun struct {
	t    *testing.T
	rng  *rand.Rand
	disk *vfs.Mem
	ex   *executor.Manual
	o    Options
	l    *Log

	// topics says that all entries are of KindBatches, with a batch for each record. The record at offset n of the log
	// has offset n/3 in partition n%3.
	topics bool

	base    int      // the offset of values[0]
	values  []string // all records that may be in the log
	durable int      // the end offset is at least this
	first   int      // the first offset is at least this,
	asked   int      // and at most this, unless retention is on
	resets  []int    // offsets at which an interrupted reset may have left an empty log
	user    []string // states that the log may have: the last successful one, and failed ones after it

	// The fault of this round. It happens at the operation that brings left to 0.
	left    int
	once    error // only this operation fails, with this error
	power   bool  // or the power fails: this operation and all later ones fail
	fired   bool
	reading bool // see read
}

// TestCrash causes many random faults and crashes, and checks after each:
//   - No durable record is lost.
//   - The log has no record that was never appended or was truncated.
//   - Offsets have no gaps, and nothing is left after the end of the log.
//   - After a bit flip, no read returns a wrong record.
//
// The power may fail, or an error occur, at any operation of the file system, also during Open. The process may be
// killed, which keeps the page cache, or the machine may crash and lose any part of the unsynced data. A failure names
// its seed; -crash.seed replays it.
func TestCrash(t *testing.T) {
	first, n := uint64(1), *crashSeeds
	if *crashSeed != 0 {
		first, n = *crashSeed, 1
	}
	for seed := first; seed < first+n; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			t.Parallel()
			r := &crashRun{
				t:    t,
				rng:  rand.New(rand.NewPCG(seed, 0)),
				disk: vfs.NewMem(),
				ex:   executor.NewManual(time.Unix(1, 0)),
				user: []string{""},
			}
			r.o = Options{SegmentBytes: MinSegmentBytes << r.rng.IntN(2), IndexInterval: 64 << r.rng.IntN(6)}
			switch r.rng.IntN(4) {
			case 0:
				r.o.Sync = SyncNever()
			case 1:
				r.o.Sync = SyncInterval(time.Millisecond)
			}
			r.o.ManualCommit = r.rng.IntN(4) == 0
			if r.rng.IntN(4) == 0 {
				r.o.RetentionBytes = 5 * MinSegmentBytes
			}
			if r.rng.IntN(4) == 0 {
				r.o.SegmentAge = time.Second
			}
			if r.rng.IntN(4) == 0 {
				r.o.Compression = batch.CodecSnappy
			}
			r.topics = r.rng.IntN(3) == 0
			r.o.MappedSegments = int(seed % 3)
			if seed%2 == 0 {
				r.o.summarySizes = tinySummaries
			}
			for range *crashRounds {
				r.round()
			}
		})
	}
}

// plan decides what goes wrong in a round.
func (r *crashRun) plan() {
	r.left, r.once, r.power, r.fired = 2+r.rng.IntN(250), nil, false, false
	switch r.rng.IntN(4) {
	case 0:
		r.left = -1
	case 1:
		r.once = syscall.EIO
	case 2:
		r.once = syscall.ENOSPC
	default:
		r.power = true
	}
	r.disk.Inject(func(op vfs.Op, name string) error {
		if op == vfs.OpRead || r.reading && (op == vfs.OpOpen || op == vfs.OpMap) {
			return nil
		}
		if r.fired && r.power {
			return errPowerOff
		}
		if r.left--; r.left != 0 {
			return nil
		}
		r.fired = true
		r.logf("fails: %s %s, power %t, %v", op, name, r.power, r.once)
		if r.power {
			return errPowerOff
		}
		return r.once
	})
}

func (r *crashRun) round() {
	r.plan()
	r.ex = executor.NewManual(r.ex.Now().Add(time.Second))
	r.o.FS, r.o.Executor, r.l = r.disk, r.ex, nil
	l, err := Open("d", r.o)
	if err != nil {
		require.True(r.t, r.fired, "open: %v", err)
	} else {
		r.l = l
		r.check()
		for n := r.rng.IntN(80); n > 0 && !(r.fired && r.power) && err == nil; n-- {
			err = r.step()
		}
	}
	if r.fired && !r.power {
		r.ex.Advance(0) // background work continues after an error
	}
	if r.l != nil && !(r.fired && r.power) && r.rng.IntN(3) == 0 {
		if err := r.l.Close(); err == nil {
			r.durable = r.end()
		} else {
			require.True(r.t, r.fired, "close: %v", err)
		}
	}
	r.disk.Inject(nil)
	r.stop()
}

// read keeps faults from opening and mapping files until done is called, because the test's own reads may map segments.
func (r *crashRun) read() (done func()) {
	r.reading = true
	return func() { r.reading = false }
}

// logf logs a step if -crash.seed is set.
func (r *crashRun) logf(format string, args ...any) {
	if *crashSeed != 0 {
		r.t.Logf(format, args...)
	}
}

// end returns the offset after the last record that may be in the log.
func (r *crashRun) end() int { return r.base + len(r.values) }

// stop kills the process or crashes the machine.
func (r *crashRun) stop() {
	if r.rng.IntN(3) == 0 {
		r.logf("killed")
		r.disk.UnlockAll()
		return
	}
	r.logf("crash")
	rng := r.rng
	if rng.IntN(4) == 0 {
		rng = nil
	}
	r.disk = r.disk.Crash(rng)
	if r.rng.IntN(4) == 0 {
		report, _, err := VerifyFiles(r.t.Context(), r.disk, "d")
		require.True(r.t, err == nil && len(report.Damage) == 0 || errors.Is(err, fs.ErrNotExist), "verify: %v, %v",
			err, report.Damage)
	}
	if r.rng.IntN(4) == 0 {
		r.flip(r.disk.Crash(nil))
	}
}

// check compares the reopened log with the model.
func (r *crashRun) check() {
	defer r.read()()
	if r.o.ManualCommit {
		require.NoError(r.t, r.l.Commit(r.l.LastPosition().Index))
	}
	first, end := int(r.l.FirstOffset()), int(r.l.EndOffset())
	r.logf("opened: %d to %d; model: %d, durable %d, %d to %d; %+v", first, end, r.base, r.durable, r.first,
		r.end(), r.l.Recovery())
	if first == end && slices.Contains(r.resets, end) {
		r.base, r.values, r.durable, r.first, r.asked = end, nil, end, end, end
	}
	r.resets = nil
	require.GreaterOrEqual(r.t, end, r.durable, "acknowledged records are lost")
	require.LessOrEqual(r.t, end, r.end(), "records that were never appended")
	require.GreaterOrEqual(r.t, first, r.first, "removed records are back")
	if r.o.RetentionBytes == 0 {
		require.LessOrEqual(r.t, first, r.asked, "records were removed without a request")
	}
	r.first, r.asked = first, max(r.asked, first)
	r.values = r.values[:end-r.base]
	r.durable = end // recovery has synced the log
	for i := first; i < end; i++ {
		require.Equal(r.t, r.values[i-r.base], readValue(r.t, r.l, uint64(i)))
		require.NoError(r.t, r.checkPartition(r.l, i))
	}
	if s := r.l.active; s != nil && !s.sealed {
		require.True(r.t, layout.IsZero(s.data[s.endFilePos.Load():]), "bytes are left after the end")
	}
	user := string(r.l.State().Data)
	require.Contains(r.t, r.user, user)
	r.user = []string{user}
}

// flip flips one random bit in a copy of the disk, and opens the log. Either an error reports the damage, or all reads
// return the right records. The last group may be missing without an error, since nothing proves that it was durable.
func (r *crashRun) flip(disk *vfs.Mem) {
	names, err := disk.List("d")
	if err != nil || len(names) == 0 {
		return
	}
	f, err := disk.Open("d/"+names[r.rng.IntN(len(names))], true)
	require.NoError(r.t, err)
	size, err := f.Size()
	require.NoError(r.t, err)
	if size == 0 {
		return
	}
	var b [1]byte
	at := r.rng.Int64N(size)
	_, err = f.ReadAt(b[:], at)
	require.NoError(r.t, err)
	b[0] ^= 1 << r.rng.IntN(8)
	_, err = f.WriteAt(b[:], at)
	require.NoError(r.t, err)
	require.NoError(r.t, f.Sync())

	o := r.o
	o.FS, o.Executor, o.ManualCommit = disk, executor.NewManual(r.ex.Now().Add(time.Second)), false
	l, err := Open("d", o)
	if err != nil {
		require.True(r.t, errors.Is(err, ErrCorrupt) || errors.Is(err, ErrVersion), "open: %v", err)
		return
	}
	for i := l.FirstOffset(); i < l.EndOffset(); i++ {
		rec, lease, err := l.Read(i)
		if err != nil {
			require.ErrorIs(r.t, err, ErrCorrupt)
			continue
		}
		if k := int(i) - r.base; k >= 0 && k < len(r.values) {
			require.Equal(r.t, r.values[k], string(rec.Value))
			if err := r.checkPartition(l, int(i)); err != nil {
				require.ErrorIs(r.t, err, ErrCorrupt)
			}
		}
		lease.Release()
	}
	require.NoError(r.t, l.Close())
}

// step makes one random change, or one read. After an error, the log cannot be used any more.
func (r *crashRun) step() error {
	switch n := r.rng.IntN(60); {
	case n < 30:
		return r.append()
	case n < 36:
		return r.appendMany()
	case n < 43:
		r.ex.Step()
	case n < 48:
		if r.o.summarySizes == tinySummaries {
			r.ex.Advance(summarizeAfter)
		}
		r.ex.Advance(time.Duration(r.rng.IntN(2000)) * time.Millisecond)
	case n < 51:
		if err := r.l.Sync(); err != nil {
			return err
		}
		r.durable = r.end()
	case n < 52:
		return r.truncateSuffix()
	case n < 53:
		return r.truncatePrefix()
	case n < 54 && r.rng.IntN(8) == 0:
		return r.reset()
	case n < 55:
		return r.setState()
	case n < 56:
		return r.repair()
	default:
		first, end := int(r.l.FirstOffset()), int(r.l.EndOffset())
		if end > first {
			i := first + r.rng.IntN(end-first)
			defer r.read()()
			require.Equal(r.t, r.values[i-r.base], readValue(r.t, r.l, uint64(i)))
			return r.checkPartition(r.l, i)
		}
	}
	return nil
}

// checkPartition reads the partition of the record at offset i of the log, from this record on.
func (r *crashRun) checkPartition(l *Log, i int) error {
	if !r.topics {
		return nil
	}
	got, lease, err := l.ReadPartition(nil, uint32(i%3), uint64(i/3), uint64(r.end()-i%3+2)/3, Limit{Bytes: 3000})
	if err != nil {
		return err
	}
	defer lease.Release()
	require.NotEmpty(r.t, got, "offset %d", i)
	for _, b := range got {
		require.EqualValues(r.t, i/3, b.Offset)
		require.Equal(r.t, r.values[i-r.base], decodePart(r.t, 0, b).values[0])
		i += 3
	}
	return nil
}

// entry returns an entry with the records, the first of which gets the offset first in the log.
func (r *crashRun) entry(index, term, first uint64, records []Record) Entry {
	if !r.topics {
		return NewEntry(index, term, KindData, batch.Append(nil, records, 5))
	}
	var parts []part
	for i, rec := range records {
		at := first + uint64(i)
		parts = append(parts, part{uint32(at % 3), at / 3, []string{string(rec.Value)}})
	}
	return NewEntry(index, term, KindBatches, batchesBody(parts...))
}

// records returns random records, and their values.
func (r *crashRun) records() (records []Record, values []string) {
	records = make([]Record, 1+r.rng.IntN(5))
	for i := range records {
		n := r.rng.IntN(900)
		if r.rng.IntN(80) == 0 {
			n = 2 * MinSegmentBytes // may be longer than a segment
		}
		v := fmt.Sprintf("%d %d %s", r.end()+i, r.rng.IntN(100), bytes.Repeat([]byte{byte('a' + r.rng.IntN(26))}, n))
		records[i].Value = []byte(v)
		values = append(values, v)
	}
	return records, values
}

// appended updates the model after an append has returned.
func (r *crashRun) appended(values []string, first uint64, err error) error {
	r.logf("appended %d at %d: %v", len(values), r.end(), err)
	switch {
	case errors.Is(err, ErrFailed):
		r.values = append(r.values, values...) // may be in the log
		return err
	case err != nil:
		require.True(r.t, r.fired, "append: %v", err)
		require.Equal(r.t, IsFull(err), r.once == syscall.ENOSPC)
		return nil // nothing was appended, and the log can be used
	}
	require.EqualValues(r.t, r.end(), first)
	r.values = append(r.values, values...)
	if r.o.Sync.always() {
		r.durable = r.end()
	}
	return r.commit()
}

// commit shows readers all records, if the log has ManualCommit.
func (r *crashRun) commit() error {
	if !r.o.ManualCommit {
		return nil
	}
	return r.l.Commit(r.l.LastPosition().Index)
}

func (r *crashRun) append() error {
	records, values := r.records()
	if p := r.l.LastPosition(); r.topics {
		return r.appended(values, p.Offset, r.l.WriteEntries(r.entry(p.Index+1, p.Term+1, p.Offset, records)))
	}
	if r.rng.IntN(3) > 0 {
		first, err := r.l.Append(records...)
		return r.appended(values, first, err)
	}
	body := batch.Append(nil, records, 5)
	first, err := r.l.AppendBatch(body, batch.Checksum(body)).Wait()
	return r.appended(values, first, err)
}

// appendMany keeps several appends in flight, or appends several entries at once, among them control entries.
func (r *crashRun) appendMany() error {
	n := 1 + r.rng.IntN(6)
	if !r.topics && r.rng.IntN(2) == 0 {
		var pending []Pending
		var values [][]string
		before := r.end()
		for range n {
			records, v := r.records()
			for i := range records { // make values unique, since r.end does not count pending records
				records[i].Value = []byte(fmt.Sprint(len(pending), string(records[i].Value)))
				v[i] = string(records[i].Value)
			}
			pending, values = append(pending, r.l.AppendAsync(records...)), append(values, v)
		}
		var failed error
		for i, p := range pending {
			first, err := p.Wait()
			if err := r.appended(values[i], first, err); err != nil {
				failed = err
			}
		}
		require.LessOrEqual(r.t, before, r.end())
		return failed
	}
	p := r.l.LastPosition()
	var entries []Entry
	var values []string
	for i := range n {
		e := NewEntry(p.Index+uint64(i)+1, p.Term+1, KindControl, bytes.Repeat([]byte("c"), r.rng.IntN(300)))
		if r.rng.IntN(2) == 0 {
			records, v := r.records()
			e = r.entry(e.Index, e.Term, p.Offset+uint64(len(values)), records)
			values = append(values, v...)
		}
		entries = append(entries, e)
	}
	var first uint64
	var err error
	if r.rng.IntN(2) == 0 {
		first, err = p.Offset, r.l.WriteEntries(entries...)
	} else {
		first, err = r.l.AppendEntries(entries...).Wait()
	}
	if err != nil && !errors.Is(err, ErrFailed) {
		require.True(r.t, r.fired, "append: %v", err)
		require.Equal(r.t, p, r.l.LastPosition(), "all of them, or none")
		return nil
	}
	return r.appended(values, first, err)
}

func (r *crashRun) truncateSuffix() error {
	last := r.l.LastPosition()
	begin := r.l.CleanedEnd().Index
	if r.o.ManualCommit {
		begin = r.l.Metrics().CommittedIndex
		if begin > 0 {
			if err := r.l.TruncateSuffix(begin - 1); !errors.Is(err, ErrFailed) {
				require.ErrorIs(r.t, err, ErrCommitted)
			}
		}
	}
	index := begin + r.rng.Uint64N(last.Index-begin+1)
	done := r.read()
	p, err := r.l.PositionAfter(index)
	done()
	require.NoError(r.t, err)
	err = r.l.TruncateSuffix(index)
	r.logf("truncated after entry %d, offset %d of %d: %v", index, p.Offset, last.Offset, err)
	r.durable = min(r.durable, int(p.Offset))
	if err != nil {
		require.True(r.t, r.fired, "truncate suffix: %v", err)
		return err
	}
	require.Equal(r.t, p, r.l.LastPosition())
	r.values = r.values[:int(p.Offset)-r.base]
	return nil
}

func (r *crashRun) truncatePrefix() error {
	first, last := r.l.CleanedEnd(), r.l.LastPosition()
	done := r.read()
	p, err := r.l.PositionAfter(first.Index + r.rng.Uint64N(last.Index-first.Index+1))
	done()
	require.NoError(r.t, err)
	r.asked = max(r.asked, int(p.Offset))
	r.logf("truncating before entry %d, offset %d", p.Index+1, p.Offset)
	if err := r.l.TruncatePrefix(p.Index + 1); err != nil {
		require.True(r.t, r.fired, "truncate prefix: %v", err)
		if errors.Is(err, ErrFailed) {
			return err
		}
	}
	r.first = int(r.l.FirstOffset())
	require.LessOrEqual(r.t, r.first, int(p.Offset))
	return nil
}

func (r *crashRun) reset() error {
	p := r.l.LastPosition()
	p = Position{Index: p.Index + 100, Term: p.Term + 1, Offset: uint64(r.end()) + 1000, ChainHash: r.rng.Uint64()}
	r.resets = append(r.resets, int(p.Offset))
	user := fmt.Sprint(r.rng.Uint64())
	r.user = append(r.user, user)
	r.logf("resetting to offset %d", p.Offset)
	if err := r.l.Reset(p, State{Data: []byte(user)}); err != nil {
		require.True(r.t, r.fired, "reset: %v", err)
		return err
	}
	r.user = []string{user}
	end := int(p.Offset)
	r.base, r.values, r.durable, r.first, r.asked = end, nil, end, end, end
	return nil
}

// repair replaces some entries with themselves, or rebuilds an index.
func (r *crashRun) repair() error {
	firstIndex, lastIndex := r.l.CleanedEnd().Index+1, r.l.LastPosition().Index
	if lastIndex < firstIndex {
		return nil
	}
	index := firstIndex + r.rng.Uint64N(lastIndex-firstIndex+1)
	done := r.read()
	entries, lease, err := r.l.ReadEntries(nil, index, index+r.rng.Uint64N(20), MaxEntryBytes)
	done()
	require.NoError(r.t, err)
	defer lease.Release()
	if r.rng.IntN(4) == 0 {
		entries = nil
	}
	err = r.l.Repair(index, entries)
	r.logf("repaired %d from entry %d: %v", len(entries), index, err)
	if err != nil {
		require.True(r.t, r.fired, "repair: %v", err)
		require.NotErrorIs(r.t, err, ErrNotProven)
	}
	if errors.Is(err, ErrFailed) {
		return err
	}
	return nil
}

func (r *crashRun) setState() error {
	user := fmt.Sprint(r.rng.Uint64(), string(make([]byte, r.rng.IntN(2000))))
	r.user = append(r.user, user)
	if err := r.l.SetState(State{Data: []byte(user)}); err != nil {
		require.True(r.t, r.fired, "set state: %v", err)
		return err
	}
	r.user = []string{user}
	return nil
}
