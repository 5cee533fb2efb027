package cleaner

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/internal/script"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

func TestScripts(t *testing.T) {
	script.Run(t, func(t *testing.T) script.Commands { return newTimed(t).commands() })
}

// commands returns the commands of a script. Topics have one partition, and are the first argument of the commands that
// need one.
func (d *timed) commands() script.Commands {
	type args = script.Args
	silent := func(do func(args)) func(args) any { return func(a args) any { do(a); return nil } }
	return script.Commands{
		// What clients do.
		"create":    silent(func(a args) { d.change(catalog.Create, a.Word(0), 1, d.parseSettings(a.Words[1:])...) }),
		"alter":     silent(func(a args) { d.change(catalog.Alter, a.Word(0), 0, d.parseSettings(a.Words[1:])...) }),
		"delete":    silent(func(a args) { d.change(catalog.Delete, a.Word(0), 0) }),
		"import":    silent(func(a args) { d.changeImport(catalog.Create, a) }),
		"finish":    silent(func(a args) { d.changeImport(catalog.Alter, a) }),
		"lagging":   silent(d.createLagging),
		"fill":      silent(func(a args) { d.fill(d.partitionOf(a), int(a.Number(1)), int(a.Number(2))) }), // batches, different keys
		"put":       silent(func(a args) { d.put(d.partitionOf(a), a.Word(1), a.Word(2)) }),
		"tombstone": silent(func(a args) { d.put(d.partitionOf(a), a.Word(1), "") }),
		"trim":      silent(func(a args) { d.trim(d.partitionOf(a), a.Number(1)) }),
		"begin":     silent(func(a args) { d.begin(d.partitionOf(a), a.Word(1), a.Word(2)) }), // a transaction with one record
		"commit":    silent(func(args) { d.appendEncoded(0, marker(catalog.Commit)) }),
		"abort":     silent(func(args) { d.appendEncoded(0, marker(catalog.Abort)) }),

		// What the leader does. The argument is the limit for tombstones.
		"allow":  silent(func(a args) { d.allow(a.Number(0)) }), // a checkpoint, and a clock entry that permits cleaning up to it
		"clock":  silent(func(a args) { d.addClockEntry(0, a.Number(0)) }),
		"ignore": silent(func(args) { d.blocked = true }), // the cleaner's needs during "pass"

		// What happens on the node.
		"run":       func(args) any { return cause(d.c.Run()) },
		"run-once":  func(args) any { return cause(d.c.runOnce()) },
		"pass":      func(a args) any { return cause(d.pass(a.Duration(0))) },
		"advance":   silent(func(a args) { d.advance(a.Duration(0)) }), // without running the cleaner
		"restart":   silent(func(args) { d.restart() }),
		"crash":     silent(func(a args) { d.start(watermark.NewPerTopic(a.Number(0))) }), // restarts with this saved value
		"replaced":  silent(func(a args) { d.c.NoteEntriesReplaced(compactedTo(a.Number(0) - 1)) }),
		"disk":      silent(func(a args) { d.setFull(a.Word(0) == "full") }),
		"overwrite": silent(func(a args) { d.overwrite(a.Word(0), a.Word(1)) }),

		// Checks and questions.
		"erases":      silent(func(a args) { d.erases(a.Duration(0)) }),
		"rests":       silent(func(args) { d.rests() }),
		"on-time":     silent(func(args) { require.Zero(d.t, d.c.Delay()) }),
		"has":         func(a args) any { return d.has(a.Word(0)) },
		"records":     func(a args) any { return d.keys(d.partitionOf(a)) },
		"last-index":  func(args) any { return d.log.LastPosition().Index },
		"compacted":   func(args) any { return d.c.Progress().CompactedUpTo },
		"forgettable": func(args) any { return d.catalog.EncodeForgetAborts(d.c.Progress().AbortsPurgedUpTo) != nil }, // an aborted range
		"delay": func(args) any {
			delay := d.c.Delay()
			delay.Err = cause(delay.Err)
			return delay
		},
		"size": func(a args) any {
			u, err := d.catalog.Reader().Usage(d.partitionOf(a))
			require.NoError(d.t, err)
			return d.c.Size(d.partitionOf(a), u)
		},
	}
}

// createLagging creates numbered topics whose only record is too young to be compacted.
func (d *timed) createLagging(a script.Args) {
	for i := range a.Number(1) {
		d.put(d.change(catalog.Create, fmt.Sprint(a.Word(0), i), 1, compact, setting(catalog.MinCompactionLagMillis, 99*day))[0], "k", "v")
	}
}

// changeImport begins or finishes an import.
func (d *timed) changeImport(op catalog.Op, a script.Args) {
	body, errs := d.catalog.Change([]catalog.Change{{
		Op: op, Name: a.Word(0), Partitions: 1, Settings: d.parseSettings(a.Words[1:]), Import: true, Source: "kafka", LogEnd: d.log.LastPosition().Offset,
	}})
	require.NoError(d.t, errs[0])
	d.append(storage.KindControl, body)
}

func (d *timed) partitionOf(a script.Args) uint32 {
	topic, exists := d.catalog.Reader().Lookup(a.Word(0))
	require.True(d.t, exists, a.Word(0))
	return topic.Partitions[0]
}

// parseSettings parses words such as "segment.ms=1h". "compact" and "delete" are values of cleanup.policy.
func (d *timed) parseSettings(words []string) (values []catalog.SettingValue) {
	for _, word := range words {
		if word == "compact" || word == "delete" {
			values = append(values, valueOf(catalog.CleanupPolicy, word))
			continue
		}
		name, value, _ := strings.Cut(word, "=")
		s, err := catalog.FindSetting(name)
		require.NoError(d.t, err)
		duration, err := time.ParseDuration(value)
		require.NoError(d.t, err)
		values = append(values, setting(s, duration))
	}
	return values
}

// cause strips the names of files and the positions from an error.
func cause(err error) error {
	for _, sentinel := range []error{syscall.ENOSPC, storage.ErrCorrupt} {
		if errors.Is(err, sentinel) {
			return sentinel
		}
	}
	return err
}

func (d *timed) setFull(full bool) {
	d.disk.Inject(func(op vfs.Op, _ string) error {
		if full && (op == vfs.OpCreate || op == vfs.OpAllocate) {
			return syscall.ENOSPC
		}
		return nil
	})
}

// overwrite replaces a text in the first file that has it.
func (d *timed) overwrite(text, replacement string) {
	name, content := d.fileWith(text)
	f, err := d.disk.Open(name, true)
	require.NoError(d.t, err)
	_, err = f.WriteAt([]byte(replacement), int64(bytes.Index(content, []byte(text))))
	require.NoError(d.t, errors.Join(err, f.Close()))
}
