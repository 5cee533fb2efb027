package records

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/filter"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/recordtext"
)

// consumeOptions are the flags of consume and get.
type consumeOptions struct {
	all        bool  // read all topics; from and to are then global offsets
	partitions []int // nil: all partitions

	from, to     uint64
	hasFrom      bool
	since, until time.Time          // zero: no limit
	key          []byte             // nil: any
	search       *recordtext.Search // nil: any
	filter       *filter.Filter     // nil: any
	spareFilters []*filter.Filter   // copies of filter, for other goroutines
	last, count  uint64             // math.MaxUint64: all
	follow       bool
	group        string

	format                 func(dst []byte, r *recordtext.Record) []byte
	printsKey, printsValue bool // what format uses
	raw                    bool // do not decode keys and values that have a schema
}

// defaultConsumeOptions returns options that select every record.
func defaultConsumeOptions() consumeOptions {
	return consumeOptions{to: math.MaxUint64, last: math.MaxUint64, count: math.MaxUint64}
}

// formatHelp describes the output formats in the help of consume and get.
const formatHelp = `By default, only the values are printed, each followed by a newline. --json prints whole records, in
the format that "produce --json" reads. Add --json-values to print values such as {"order":1} as JSON instead of as
strings. --format takes a template with escapes, such as \n, and these placeholders:

` + recordtext.Placeholders + `

Keys and values that have a schema in the registry (Avro, Protobuf or JSON Schema) are decoded to JSON before they are
searched and printed, unless you add --raw. --json prints both the bytes and the decoded form.`

func (a *app) consumeCommand() *cobra.Command {
	o := defaultConsumeOptions()
	cmd := &cobra.Command{
		Use:   "consume {<topic>... | --all}",
		Short: "Print the records of topics, in the order in which they were appended",
		Long: `consume prints the records of all partitions of the topics, in the order in which they were appended, and
then exits. With --follow, it waits for new records instead of exiting. It prints only committed records. If
retention or a trim has removed records before it could read them, it prints the others, and the exit code is 1.

With --group, consume joins a consumer group, reads its assigned partitions from the committed offsets, and commits
what it has printed. A new group starts at the earliest records. If other members use the consumer protocol (KIP-848),
add --follow, because they hand over partitions only after consume has joined.

` + formatHelp,
		Example: `  zue-client consume orders
  zue-client consume orders --last 10 --follow
  zue-client consume orders --since 2h --until 2026-01-05T10:00:00Z --key 17
  zue-client consume orders --search "gift card"
  zue-client consume orders --filter 'value.total > 100 && headers.source == "web"'
  zue-client consume orders payments --format '%t/%p@%o %k %v\n'
  zue-client consume orders payments --group billing`,
		Args: func(_ *cobra.Command, args []string) error {
			if o.all == (len(args) > 0) {
				return program.Usagef("needs either topics or --all")
			}
			return nil
		},
		ValidArgsFunction: a.TopicNames().Complete,
		PreRunE:           func(cmd *cobra.Command, _ []string) error { return o.parseFlags(cmd, a.JSON) },
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.consume(cmd.Context(), s, args, o)
		}),
	}
	o.addFlags(cmd)
	flags := cmd.Flags()
	flags.BoolVar(&o.all, "all", false,
		"read all topics (administrators only); --from and --to then take global offsets")
	flags.Uint64VarP(&o.from, "from", "o", 0, "start at this `offset` of the partition (default the earliest)")
	flags.Uint64Var(&o.to, "to", o.to, "stop before this `offset` of the partition")
	flags.Var(program.TimeFlag(&o.since), "since",
		"only records with a timestamp at or after this time: 2026-01-05T10:00:00Z, 2026-01-05, or 2h (two hours ago)")
	flags.Var(program.TimeFlag(&o.until), "until", "only records with a timestamp before this time")
	flags.StringP("key", "k", "", "only records with this `key`")
	flags.String("search", "",
		"only records with this `text` in the key, the value or a header, ignoring the case of ASCII letters")
	flags.String("filter", "", "only records for which this CEL `expression` is true, such as 'value.total > 100'; "+
		"it can use value, key, headers, topic, partition, offset and timestamp")
	flags.Uint64Var(&o.last, "last", o.last, "only this `number` of the newest records, counted across all partitions")
	flags.Uint64VarP(&o.count, "count", "n", o.count, "stop after this `number` of records")
	flags.BoolVarP(&o.follow, "follow", "F", false,
		"wait for new records until Ctrl-C; add --last 0 to skip the existing records")
	flags.StringVarP(&o.group, "group", "g", "", "read as a member of the consumer group with this `name`")
	for _, flag := range []string{"to", "last", "count"} {
		flags.Lookup(flag).DefValue = "0" // not shown in the help
	}
	cli.CompleteFlag(cmd, "group", a.GroupNames())
	return cmd
}

// addFlags adds the flags that consume and get share.
func (o *consumeOptions) addFlags(cmd *cobra.Command) {
	cmd.Flags().IntSliceVarP(&o.partitions, "partition", "p", nil,
		"read only the partitions with these `numbers`, such as 2 or 0,3")
	cmd.Flags().Bool("json-values", false, "with --json: print JSON values as nested JSON instead of as strings")
	cmd.Flags().BoolVar(&o.raw, "raw", false, "do not decode keys and values that have a schema")
	cmd.Flags().StringP("format", "f", `%v\n`, "`template` for each record")
	cmd.Flags().Lookup("format").DefValue = "" // the help would show it with other escapes
}

// parseFlags validates the flags, and sets the options that need parsing. json is the value of --json.
func (o *consumeOptions) parseFlags(cmd *cobra.Command, json bool) error {
	flags := cmd.Flags()
	if err := cmp.Or(
		cli.Exclusive(cmd, "json", "format"),
		cli.Exclusive(cmd, "all", "partition"),
		cli.Exclusive(cmd, "follow", "to", "until"),
		cli.Exclusive(cmd, "group",
			"all", "partition", "from", "to", "since", "until", "key", "search", "filter", "last"),
		cli.Needs(cmd, "json-values", "json"),
	); err != nil {
		return err
	}
	switch {
	case o.to < o.from:
		return program.Usagef("--to %d: must not be less than --from %d", o.to, o.from)
	case !o.until.IsZero() && o.until.Before(o.since):
		return program.Usagef("--until: must not be before --since")
	case flags.Changed("group") && o.group == "":
		return program.Usagef(`--group "": must not be empty`)
	case flags.Changed("key"):
		o.key = []byte(flags.Lookup("key").Value.String())
	}
	if flags.Changed("search") {
		text := flags.Lookup("search").Value.String()
		if text == "" || len(text) > recordtext.MaxSearchBytes {
			return program.Usagef("--search: must have between 1 and %d bytes", recordtext.MaxSearchBytes)
		}
		o.search = recordtext.NewSearch(text)
	}
	if flags.Changed("filter") {
		compiled, err := compileFilters(flags.Lookup("filter").Value.String())
		if err != nil {
			return program.Usagef("--filter: %w", err)
		}
		o.filter, o.spareFilters = compiled[0], compiled[1:]
	}
	text := flags.Lookup("format").Value.String()
	template, err := recordtext.ParseTemplate(text)
	if err != nil {
		return program.Usagef("--format '%s': %w", text, err)
	}
	o.hasFrom = flags.Changed("from")
	o.format = template.Append
	o.printsKey, o.printsValue = template.Prints()
	if json {
		o.printsKey, o.printsValue = true, true
		values := recordtext.TextValues
		if cli.Given(cmd, "json-values") {
			values = recordtext.JSONValues
		}
		o.format = func(dst []byte, r *recordtext.Record) []byte { return recordtext.AppendJSON(dst, r, values) }
	}
	return nil
}

const (
	// outputBuffer is the number of bytes that consume gathers for one write.
	outputBuffer = 64 << 10
	// FetchBytes limits the size of the records that consume requests in one fetch.
	FetchBytes = 2 << 20
)

// consumer holds the state of a running consume or get command.
type consumer struct {
	app         *app
	client      *client.Client
	options     consumeOptions
	output      io.Writer     // for the records
	cluster     string        // the cluster's id, to detect a restore, after which offsets may refer to other records
	printed     uint64        // number of records printed
	filtered    int           // number of records that --filter has examined
	recordsRead atomic.Uint64 // number of records read, including those that were filtered out

	decoder decoder

	skipErr error // records that should have been printed were no longer there

	warnedOfTransaction bool
	warnedOfBytes       map[topicPart]bool // a key or value could not be decoded
}

// dialConsumer connects to the cluster. The caller must close the consumer's client.
func (a *app) dialConsumer(ctx context.Context, s cli.Server, o consumeOptions) (*consumer, error) {
	cl, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return nil, err
	}
	st, err := cl.Status(a.Limit(ctx))
	if err != nil {
		cl.Close()
		return nil, err
	}
	c := &consumer{app: a, client: cl, options: o, output: &interruptibleWriter{ctx: ctx, w: a.Stdout}}
	c.warnedOfBytes = map[topicPart]bool{}
	c.decoder = decoder{schemaCache: schemaCache{client: cl}, timeout: a.Timeout, misses: map[topicPart]*misses{}}
	if o.follow { // wait for as long as the cluster is down
		c.decoder.timeout = math.MaxInt64
	}
	if st.Cluster != nil {
		c.cluster = st.Cluster.ID
	}
	return c, nil
}

// consume implements "zue-client consume" for the named topics. It also stops if the reader of its output goes away, as
// in "consume | head".
func (a *app) consume(ctx context.Context, s cli.Server, names []string, o consumeOptions) error {
	c, err := a.dialConsumer(ctx, s, o)
	if err != nil {
		return err
	}
	defer c.client.Close()
	open, release := untilOutputClosed(ctx, a.Stdout)
	defer release()
	if o.group != "" {
		err = c.printForGroup(open, s, names)
	} else {
		err = c.printTopics(open, names)
	}
	incomplete := cmp.Or(c.reportFilterFailures(), c.skipErr)
	switch cause := context.Cause(open); {
	case !errors.Is(err, context.Canceled):
		return cmp.Or(err, incomplete)
	case errors.Is(cause, cli.ErrOutputClosed):
		return cause
	case ctx.Err() != nil && o.follow:
		return incomplete // Ctrl-C is the normal end
	}
	return err
}

// printTopics prints the selected records of the named topics, without joining a consumer group.
func (c *consumer) printTopics(ctx context.Context, names []string) error {
	if c.options.all && !c.options.follow {
		if err := c.awaitTransactions(ctx); err != nil {
			return err
		}
	}
	src, err := c.findRanges(ctx, names)
	if err != nil {
		return err
	}
	if c.options.last != math.MaxUint64 { // --last was given
		if err := c.seekLast(ctx, src); err != nil {
			return err
		}
	}
	return c.print(ctx, src, nil)
}

// print prints the records in the offset ranges of src, and advances the ranges. It flushes the output before each
// wait for the server, and at the end. After each successful flush, it calls afterFlush, which may be nil.
func (c *consumer) print(ctx context.Context, src *source, afterFlush func() error) error {
	if c.printed == c.options.count {
		return nil
	}
	src.reportsSkips = true
	if !c.options.follow && !mayReachScreen(c.app.Stdout) { // otherwise the bar would mix with the records
		before := c.recordsRead.Load()
		done := func() int64 { return int64(c.recordsRead.Load() - before) }
		stopProgress := progress.Start(c.app.Stderr, "consuming", "records", int64(src.offsetCount()), done)
		defer stopProgress()
	}
	var out []byte
	var failed error // of the output
	write := func() {
		if len(out) > 0 && failed == nil {
			_, failed = c.output.Write(out)
		}
		out = out[:0]
	}
	flush := func() error {
		write()
		if failed != nil || afterFlush == nil {
			return cli.OutputError(failed)
		}
		return afterFlush()
	}
	err := c.scan(ctx, src, c.options.follow, flush, func(r *recordtext.Record, _ int, _ uint64) bool {
		out = c.options.format(out, r)
		if len(out) >= outputBuffer {
			write()
		}
		c.printed++
		return failed == nil && c.printed < c.options.count
	})
	return cmp.Or(flush(), err) // the records that arrived before a failure are printed, too
}

func (a *app) getCommand() *cobra.Command {
	o := defaultConsumeOptions()
	cmd := &cobra.Command{
		Use:   "get <topic> <key>",
		Short: "Print the latest value of a key",
		Long: `get prints the value of the newest record with <key>. The exit code is 1 if there is no such record, or
if a tombstone has deleted the key.

Because producers can use different partitioners, get searches all partitions, starting with their newest records. In
a large topic, --partition makes the search faster. A tombstone deletes the key only in its own partition.

` + formatHelp,
		Example: `  zue-client get customers 17
  zue-client get invoices 17 --format %v > invoice.pdf`,
		Args: cli.WantArgs("topic", "key"), ValidArgsFunction: cli.Positions(a.TopicNames()),
		PreRunE: func(cmd *cobra.Command, _ []string) error { return o.parseFlags(cmd, a.JSON) },
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			o.key = []byte(args[1])
			return a.get(cmd.Context(), s, args[0], o)
		}),
	}
	o.addFlags(cmd)
	return cmd
}

// get implements "zue-client get", which prints the newest record with the key o.key.
func (a *app) get(ctx context.Context, s cli.Server, topic string, o consumeOptions) error {
	c, err := a.dialConsumer(ctx, s, o)
	if err != nil {
		return err
	}
	defer c.client.Close()
	src, err := c.findRanges(ctx, []string{topic})
	if err != nil {
		return err
	}
	stopProgress := a.StartCounter("searching", "records", &c.recordsRead)
	found, err := findLast(ctx, c, src, 1, func(r *recordtext.Record, _ int, _ uint64) recordtext.Record { return *r })
	var survivor *recordtext.Record
	if err == nil && len(found) > 0 && found[0].Value == nil {
		survivor, err = c.findLiveValue(ctx, src)
	}
	stopProgress()
	switch {
	case err != nil:
		return err
	case len(found) == 0:
		return fmt.Errorf("topic %q has no record with key %q", topic, o.key)
	case survivor != nil:
		a.Warn("%s/%d still has a value for the key, which the tombstone at offset %d of %[1]s/%[4]d does not delete",
			topic, survivor.Partition, found[0].Offset, found[0].Partition)
		found[0] = *survivor
	case found[0].Value == nil:
		return fmt.Errorf("key %q was deleted: offset %d of %s/%d is a tombstone",
			o.key, found[0].Offset, topic, found[0].Partition)
	}
	_, err = c.output.Write(o.format(nil, &found[0]))
	return cli.OutputError(err)
}

// findLiveValue returns the newest selected record of src that no tombstone has deleted, or nil. A tombstone deletes
// only the records of its own partition, and only those whose key is encoded in the same way.
func (c *consumer) findLiveValue(ctx context.Context, src *source) (*recordtext.Record, error) {
	var live []recordtext.Record // oldest first
	err := c.scan(ctx, src, false, nil, func(r *recordtext.Record, _ int, _ uint64) bool {
		live = slices.DeleteFunc(live, func(old recordtext.Record) bool {
			return old.Partition == r.Partition && bytes.Equal(old.Key, r.Key)
		})
		if r.Value != nil {
			live = append(live, *r)
		}
		return true
	})
	if err != nil || len(live) == 0 {
		return nil, err
	}
	return &live[len(live)-1], nil
}
