package storage

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/executor"
	"github.com/zue-log/zue/storage/internal/layout"
	"github.com/zue-log/zue/storage/vfs"
)

// Defaults and bounds of Options.
const (
	DefaultSegmentBytes  = 64 << 20
	MinSegmentBytes      = 16 << 10
	MaxSegmentBytes      = 1 << 30
	DefaultIndexInterval = 4 << 10
	MinIndexInterval     = 64
	MaxIndexInterval     = 1 << 20

	DefaultMappedSegments = 2048
)

// Options configures a log. The zero value is the default configuration.
type Options struct {
	// Sync says when appended records are made durable. Default: SyncAlways.
	Sync SyncPolicy
	// SegmentBytes is the size of a segment file, from MinSegmentBytes to MaxSegmentBytes. An entry that does not fit
	// gets a segment of its size. A log starts with a segment of 1 MiB. Each new segment is four times as large as the
	// one before, up to SegmentBytes. Its file is allocated when a sixteenth of the active segment is used. If a
	// segment ends before that, the next one has 1 MiB again. Sizes are multiples of 512 bytes. Default:
	// DefaultSegmentBytes.
	SegmentBytes int64
	// IndexInterval is the number of bytes of log for each index point, from MinIndexInterval to MaxIndexInterval. To
	// find a record, a reader scans half of that on average. Default: DefaultIndexInterval.
	IndexInterval int
	// MappedSegments is the number of sealed segments that stay mapped while no lease holds them. A read of another one
	// maps it first. Leases may hold 12,288 more; then such reads fail with ErrBusy. A segment takes up to three of the
	// process's mappings (vm.max_map_count). Default: DefaultMappedSegments.
	MappedSegments int
	// ReadOnly opens an existing log without changing anything. Missing indexes are built in memory, and a partly
	// written end is ignored. Several processes may have a log open for reading, unless one has it open for writing.
	ReadOnly bool
	// SegmentAge is the age at which a segment gets no more entries, so that retention can remove it. The next append
	// starts a new segment, as soon as its file is prepared in the background. Without appends, the last segment stays.
	// Default: 0, no limit.
	SegmentAge time.Duration
	// RetentionBytes is the total size of segment files above which the oldest segments are removed. Default: 0, no
	// limit.
	RetentionBytes int64
	// RetentionAge is the age at which a segment is removed. It is that of its newest record, by timestamp, or that of
	// the segment if it has no records. Default: 0, no limit.
	RetentionAge time.Duration
	// Compression is the codec with which Append and AppendAsync compress the records of one call, if that makes them
	// smaller. Readers see no difference. Default: batch.CodecNone.
	Compression batch.Codec
	// ManualCommit is for a replica, whose durable entries may still be truncated. Readers see only entries that Commit
	// has declared committed. A log whose State is Replicated cannot be opened without this option.
	ManualCommit bool
	// AdoptSegments lets Open create a state file for a directory that has segments but no state. It is for programs
	// that assemble a log from segments, and know that none is missing: the log starts with the first segment, and an
	// older one that is added later is deleted. Without this option or ReadOnly, Open fails with ErrCorrupt.
	AdoptSegments bool
	// Events are functions that the log calls when something happens.
	Events Events
	// OtherFiles names files that the caller keeps in the directory. Open logs no warning about them.
	OtherFiles []string
	// Logger gets a line for each event that an operator should know: a partly written end that was cut off, unknown
	// files, failures of background work. The log may call its handler while appends wait, so the handler must be
	// quick, and must not call the log. Default: none.
	Logger *slog.Logger
	// FS is the file system. Default: vfs.OS.
	FS vfs.FS
	// Executor runs background work and tells the time. Default: executor.System.
	Executor executor.Executor

	summarySizes summarySizes // tests make them small
}

// Validate returns all errors in o at once. A zero field means the default, and is valid.
func (o *Options) Validate() error {
	var errs []error
	if n := o.SegmentBytes; n != 0 && (n < MinSegmentBytes || n > MaxSegmentBytes) {
		errs = append(errs, fmt.Errorf("segment size of %d bytes: must be from %d to %d",
			n, MinSegmentBytes, MaxSegmentBytes))
	}
	if n := o.IndexInterval; n != 0 && (n < MinIndexInterval || n > MaxIndexInterval) {
		errs = append(errs, fmt.Errorf("index interval of %d bytes: must be from %d to %d",
			n, MinIndexInterval, MaxIndexInterval))
	}
	for _, age := range []struct {
		of string
		d  time.Duration
	}{{"segment", o.SegmentAge}, {"retention", o.RetentionAge}} {
		if age.d < 0 || age.d > 0 && age.d < time.Millisecond {
			errs = append(errs, fmt.Errorf("%s age of %s: must be 0 or at least 1ms", age.of, age.d))
		}
	}
	if o.MappedSegments < 0 {
		errs = append(errs, fmt.Errorf("%d mapped segments: must not be negative", o.MappedSegments))
	}
	if o.RetentionBytes < 0 {
		errs = append(errs, fmt.Errorf("retention of %d bytes: must not be negative", o.RetentionBytes))
	}
	if o.Compression > batch.CodecZstd {
		errs = append(errs, fmt.Errorf("unknown compression: %s", o.Compression))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("storage options: %w", err)
	}
	return nil
}

// withDefaults replaces zero fields with their defaults.
func (o Options) withDefaults() Options {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, DefaultSegmentBytes)
	// Round down to a multiple of the footer's size, one sector, so that a footer can be a segment file's last sector.
	o.SegmentBytes &^= layout.FooterSize - 1
	o.IndexInterval = cmp.Or(o.IndexInterval, DefaultIndexInterval)
	o.MappedSegments = cmp.Or(o.MappedSegments, DefaultMappedSegments)
	o.summarySizes = cmp.Or(o.summarySizes, defaultSummarySizes)
	o.Logger = cmp.Or(o.Logger, slog.New(slog.DiscardHandler))
	o.FS = cmp.Or[vfs.FS](o.FS, vfs.OS{})
	o.Executor = cmp.Or[executor.Executor](o.Executor, executor.System{})
	return o
}

// SyncPolicy says when appended records become durable. The zero value is SyncAlways.
type SyncPolicy struct {
	never    bool
	interval time.Duration
}

// SyncAlways makes an append return when its records are durable. Readers see only durable records. Concurrent appends
// share one fdatasync.
func SyncAlways() SyncPolicy { return SyncPolicy{} }

// SyncInterval makes an append return when the operating system has its records, and syncs them within about d. If the
// process crashes, no record is lost. If the machine crashes, the records of the last d may be lost. If d is not
// positive, SyncInterval is SyncAlways.
func SyncInterval(d time.Duration) SyncPolicy { return SyncPolicy{interval: max(d, 0)} }

// SyncNever makes an append return when the operating system has its records. They become durable with Sync or Close,
// when their segment is sealed, or when the operating system writes them to disk.
func SyncNever() SyncPolicy { return SyncPolicy{never: true} }

// always reports whether appends wait until they are durable.
func (p SyncPolicy) always() bool { return !p.never && p.interval == 0 }

// String returns the policy in the form that ParseSyncPolicy reads.
func (p SyncPolicy) String() string {
	switch {
	case p.never:
		return "never"
	case p.interval > 0:
		return "interval=" + p.interval.String()
	default:
		return "always"
	}
}

// ParseSyncPolicy parses "always", "never" or "interval=<duration>", with a duration as time.ParseDuration reads it.
func ParseSyncPolicy(s string) (SyncPolicy, error) {
	switch s {
	case "always":
		return SyncAlways(), nil
	case "never":
		return SyncNever(), nil
	}
	if text, ok := strings.CutPrefix(s, "interval="); ok {
		if d, err := time.ParseDuration(text); err == nil && d > 0 {
			return SyncInterval(d), nil
		}
	}
	return SyncPolicy{}, fmt.Errorf(
		"sync policy %q: must be always, never, or interval=<duration> such as interval=50ms", s)
}
