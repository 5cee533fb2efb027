package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
)

// tailFlags holds the flags of tail.
type tailFlags struct {
	of          *selection
	all         bool
	from, count uint64
	fromEnd     bool // --from is missing: start with the next record
	raw         bool
}

func (a *app) tailCommand() *cobra.Command {
	var f tailFlags
	cmd := &cobra.Command{
		Use:   "tail <host> <port>",
		Short: "Print new records as they arrive",
		Long: `tail prints the values of new records as they arrive, until you press Ctrl-C. If the topic has several
partitions, tail reads all of them, and prints the partition before each value. Records of different partitions
are in no particular order. With --all, tail prints the records of all topics in the order of the log, and the
offset of --from is a global offset, which counts the records of all topics.

If retention removes records before tail has read them, tail goes on with the next one, and says which offsets
it has skipped.`,
		Example: `  zue-client tail 127.0.0.1 9000
  zue-client tail 127.0.0.1 9000 --from 0 --count 10 --json
  zue-client tail 127.0.0.1 9000 --topic orders`,
		Args: wantArgs("host", "port"),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			if f.raw && a.json {
				return program.Usagef("--raw and --json cannot be combined")
			}
			if f.all && f.of.given() {
				return program.Usagef("--all prints all topics: omit --topic and --partition")
			}
			f.fromEnd = !cmd.Flags().Changed("from")
			return a.tail(cmd.Context(), s, f)
		}),
	}
	f.of = addSelection(cmd, "all")
	cmd.Flags().BoolVar(&f.all, "all", false, "print the records of all topics")
	cmd.Flags().Uint64Var(&f.from, "from", 0, "start at this `offset` (default the next record)")
	cmd.Flags().Uint64Var(&f.count, "count", 0, "stop after this `number` of records (default never)")
	cmd.Flags().BoolVar(&f.raw, "raw", false, "print no line feed after each value")
	return cmd
}

func (a *app) tail(ctx context.Context, s server, f tailFlags) error {
	c, err := a.dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	out := bufio.NewWriterSize(a.stdout, outputBuffer)
	t, p, err := f.start(a.limit(ctx), c, a.tailOptions(out))
	if err != nil {
		return err
	}
	defer t.Close()
	open, release := whileRead(ctx, a.stdout)
	defer release()
	err = a.printTail(open, t, out, p)
	if cause := context.Cause(open); err != nil && errors.Is(cause, errOutputClosed) {
		return cause
	}
	if ctx.Err() != nil && errors.Is(err, context.Canceled) {
		return nil // Ctrl-C is the normal end
	}
	return a.addRange(a.limit(ctx), c, s, p.partition, err)
}

// outputBuffer is the size of the buffer of a command that prints many records, in bytes.
const outputBuffer = 64 << 10

// tailOptions returns the options for a tail whose records are written to out. Records do not stay in out while the
// tail waits for others.
func (a *app) tailOptions(out *bufio.Writer) client.TailOptions {
	return client.TailOptions{
		Waiting: out.Flush,
		Skipped: func(p *client.Partition, first, next uint64) {
			fmt.Fprintf(a.stderr, "zue-client: skipped offsets %d to %d of %s: retention has removed them\n", first, next-1, printable(p.String()))
		},
	}
}

// start returns a tail, and how to print its records.
func (f *tailFlags) start(ctx context.Context, c *client.Client, o client.TailOptions) (t *client.Tail, out printing, err error) {
	out = printing{count: f.count, raw: f.raw}
	if f.all {
		if f.fromEnd {
			if f.from, err = c.Log().Barrier(ctx); err != nil {
				return nil, out, err
			}
		}
		out.global, out.place = true, func(p *client.Partition) place { return place{p.String() + ": ", jsonPlace(p)} }
		return c.Log().Tail(f.from, o), out, nil
	}
	topic, partitions, err := f.of.partitions(ctx, c)
	if err != nil {
		return nil, out, err
	}
	if topic == nil || f.of.cmd.Flags().Changed("partition") {
		p := partitions[0]
		if f.fromEnd {
			if f.from, err = p.Barrier(ctx); err != nil {
				return nil, out, err
			}
		}
		out.partition, out.place = p, func(p *client.Partition) place { return f.of.placeOf(p, false) }
		return p.Tail(f.from, o), out, nil
	}
	var offsets []uint64 // nil: the first record of each partition
	switch {
	case f.fromEnd:
		offsets, err = topic.Barrier(ctx)
	case len(partitions) == 1:
		offsets, out.partition = []uint64{f.from}, partitions[0]
	case f.from > 0:
		err = program.Usagef("--from %d: needs --partition, because topic %q has %d partitions, with offsets of their own; "+
			"--from 0 starts with the first record of each", f.from, topic.Name(), len(partitions))
	}
	if err != nil {
		return nil, out, err
	}
	out.place = func(p *client.Partition) place {
		at := f.of.placeOf(p, false)
		if len(topic.Partitions()) > 1 {
			at.text = fmt.Sprintf("%d: ", p.Index())
		}
		return at
	}
	return topic.Tail(offsets, o), out, nil
}

// printing says which records of a tail to print, and how.
type printing struct {
	count  uint64 // stop after this number of records; 0: never
	raw    bool
	place  func(p *client.Partition) place
	global bool // print the global offset of each record as JSON

	partition *client.Partition // the only one, or nil
}

// printTail writes the records of a tail to out, until the tail ends.
func (a *app) printTail(ctx context.Context, t *client.Tail, out *bufio.Writer, o printing) error {
	var of *client.Partition
	var at place
	for printed := uint64(0); (o.count == 0 || printed < o.count) && t.Next(ctx); printed++ {
		if t.Partition() != of {
			of = t.Partition()
			at = o.place(of)
		}
		r, at := t.Record(), at
		if o.global && a.json {
			at.json += fmt.Sprintf(`"global_offset":%d,`, t.GlobalOffset())
		}
		if err := printRecord(out, r, at, a.json, o.raw); err != nil {
			return fmt.Errorf("print the record at offset %d: %w", r.Offset, outputError(err))
		}
	}
	// Records that arrived before the failure are printed, too. If Flush has failed before, it returns the same error.
	return cmp.Or(outputError(out.Flush()), t.Err())
}

// whileRead returns a context that ends with ctx, or with the cause errOutputClosed when the reader of w has closed it.
// So a command that waits does not outlive "head" after a pipe. The caller must call release.
func whileRead(ctx context.Context, w io.Writer) (_ context.Context, release func()) {
	f, ok := w.(*os.File)
	if !ok {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	file := []unix.PollFd{{Fd: int32(f.Fd())}} // without events, poll reports only errors and hang-ups
	return ctx, program.Repeat(100*time.Millisecond, func() {
		if n, _ := unix.Poll(file, 0); n > 0 {
			cancel(errOutputClosed)
		}
	})
}
