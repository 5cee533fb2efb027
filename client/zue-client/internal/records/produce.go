package records

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// defaultBatchBytes is below Kafka's default of max.message.bytes, so that the batches can be mirrored.
	defaultBatchBytes = 1_000_000
	maxBatchBytes     = 8 << 20
	// maxJSONLine is the length of the largest record if JSON must escape each byte.
	maxJSONLine = 6*wire.MaxRecord + 1<<10
)

// produceOptions are the flags of produce.
type produceOptions struct {
	key       []byte // nil: none
	separator []byte // between the key and the value of a line; nil: none
	headers   []batch.RecordHeader
	partition int // or recordtext.NoPartition

	file      string
	tombstone bool
	json      bool
	// repartition ignores the partitions in JSON.
	repartition bool

	conditional bool
	end         uint64 // if conditional: the offset of the first record
	codec       batch.Codec
	batchBytes  int
}

func (a *app) produceCommand() *cobra.Command {
	var o produceOptions
	cmd := &cobra.Command{
		Use:   "produce <topic>",
		Short: "Append the lines of standard input, a file or a tombstone",
		Long: `produce appends each line of standard input to <topic>. The key decides in which partition a record is stored, as in
Kafka's Java client. Records without a key are spread over the partitions.

With --json, each line is a record as "consume --json" prints it, of which only "value" is required. A record keeps
its partition if <topic> has it. The value can be a string, or JSON such as {"value":{"order":1}}.

produce retries for --timeout when a connection breaks or the leader changes, and stores each record once. If it
fails, it says which lines are stored.`,
		Example: `  zue-client produce orders < lines.txt
  zue-client produce orders --key-separator '\t' --header source=import < orders.tsv
  zue-client produce orders --key 17 --tombstone
  zue-client produce invoices --key 17 --file invoice.pdf
  zue-client consume orders --json | zue-client produce copy --json`,
		Args: cli.WantArgs("topic"), ValidArgsFunction: cli.Positions(a.TopicNames()),
		PreRunE: func(cmd *cobra.Command, _ []string) error {
			o.json = a.JSON
			return o.read(cmd)
		},
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.produce(cmd.Context(), s, args[0], o)
		}),
	}
	flags := cmd.Flags()
	flags.StringP("key", "k", "", "`key` of the records (default none)")
	flags.StringP("key-separator", "K", "", "`text` between the key and the value of a line, such as '\\t'; a line without it is only a value")
	flags.StringArrayP("header", "H", nil, "add the header `key=value` to each record; can be repeated")
	flags.IntVarP(&o.partition, "partition", "p", 0, "`number` of the partition (default by the key)")
	flags.StringVar(&o.file, "file", "", "append this `file` as one record; - is standard input")
	flags.BoolVar(&o.tombstone, "tombstone", false, "append one record without a value, which deletes --key from a compacted topic")
	flags.BoolVar(&o.repartition, "repartition", false, "with --json: choose the partitions by the keys, and not as the lines say")
	flags.Uint64Var(&o.end, "expect-offset", 0, "append only if the partition ends at this `offset`, which the first record gets")
	flags.StringP("compression", "z", "none", "`codec`: none, gzip, snappy, lz4 or zstd")
	flags.Var(cli.SizeFlag(&o.batchBytes), "batch-bytes", "most data in one request (default 1MB, or the topic's max.message.bytes if that is less)")
	cli.CompleteFlag(cmd, "compression", cli.Words("none", "gzip", "snappy", "lz4", "zstd"))
	return cmd
}

// read checks the flags, and sets the options that need parsing.
func (o *produceOptions) read(cmd *cobra.Command) (err error) {
	flags := cmd.Flags()
	text := func(flag string) string { return flags.Lookup(flag).Value.String() }
	if err := cmp.Or(
		cli.Exclusive(cmd, "json", "key", "key-separator", "file", "tombstone"),
		cli.Exclusive(cmd, "key-separator", "file", "tombstone"), cli.Exclusive(cmd, "file", "tombstone"),
		cli.Needs(cmd, "tombstone", "key"), cli.Needs(cmd, "repartition", "json"),
	); err != nil {
		return err
	}
	if flags.Changed("key") {
		o.key = []byte(text("key"))
	}
	if flags.Changed("key-separator") {
		separator, err := recordtext.Unescape(text("key-separator"))
		if err != nil || separator == "" || strings.Contains(separator, "\n") {
			return program.Usagef(`--key-separator %q: must be a part of a line, such as : or '\t'`, text("key-separator"))
		}
		o.separator = []byte(separator)
	}
	headers, _ := flags.GetStringArray("header") // the flag exists
	for _, h := range headers {
		key, value, ok := strings.Cut(h, "=")
		if !ok {
			return program.Usagef("--header %q: must be key=value", h)
		}
		o.headers = append(o.headers, batch.RecordHeader{Key: []byte(key), Value: []byte(value)})
	}
	if o.codec, err = batch.ParseCodec(text("compression")); err != nil {
		return program.Usagef("--compression %s: must be none, gzip, snappy, lz4 or zstd", text("compression"))
	}
	switch {
	case flags.Changed("file") && o.file == "":
		return program.Usagef(`--file "": must not be empty`)
	case flags.Changed("batch-bytes") && (o.batchBytes < 1 || o.batchBytes > maxBatchBytes):
		return program.Usagef("--batch-bytes %d: must be between 1 and %s", o.batchBytes, units.ExactSize(maxBatchBytes))
	case o.partition < 0:
		return program.Usagef("--partition %d: must be 0 or more", o.partition)
	case !flags.Changed("partition"):
		o.partition = recordtext.NoPartition
	}
	o.conditional = flags.Changed("expect-offset")
	return nil
}

func (a *app) produce(ctx context.Context, s cli.Server, name string, o produceOptions) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	limited := a.Limit(ctx)
	topic, err := c.Topic(limited, name)
	if err != nil {
		return cli.NeedsPermission(api.PermissionWrite, err)
	}
	only, err := o.onlyPartition(topic)
	if err != nil {
		return err
	}
	if o.batchBytes == 0 {
		if o.batchBytes, err = batchBytesOf(limited, topic); err != nil {
			return err
		}
	}
	p := &producer{app: a, options: o, topic: topic, only: only, appender: c.AtomicProducer()}
	return p.run(ctx)
}

// onlyPartition returns the partition of all records, or nil if they can have different ones.
func (o *produceOptions) onlyPartition(topic *client.Topic) (*client.Partition, error) {
	switch n := len(topic.Partitions()); {
	case o.partition != recordtext.NoPartition:
		return topic.Partition(o.partition)
	case n == 1:
		return topic.Partition(0)
	case o.key != nil && o.separator == nil:
		return topic.PartitionFor(o.key), nil
	case o.conditional:
		return nil, program.Usagef("--expect-offset: needs --partition or --key, because topic %q has %s, with offsets of their own", topic.Name(), units.Count(n, "partition"))
	}
	return nil, nil
}

// batchBytesOf returns the default of --batch-bytes for a topic.
func batchBytesOf(ctx context.Context, topic *client.Topic) (int, error) {
	settings, err := topic.Settings(ctx)
	bytes := defaultBatchBytes
	for _, s := range settings {
		if n, err := strconv.Atoi(s.Value); err == nil && (s.Name == "max.message.bytes" || s.Name == "max.decompressed.message.bytes") {
			bytes = min(bytes, n-batch.FrameSize-batch.HeaderSize)
		}
	}
	return bytes, err
}

// fill adds the records of the input to the rounds, until the input ends or has an error.
func (p *producer) fill(ctx context.Context, f *filler) error {
	o := &p.options
	if o.tombstone || o.file != "" {
		value, err := o.readValue(f)
		if err != nil {
			return err
		}
		f.line = 1
		if err := f.add(&client.Record{Timestamp: f.now, Key: o.key, Value: value, Headers: o.headers}, p.only, 0); err != nil {
			return fmt.Errorf("%s: %w", o.file, err)
		}
		return nil
	}
	limit := wire.MaxRecord
	if o.json {
		limit = maxJSONLine
	}
	for lines := cli.NewLineReader(f, limit); ctx.Err() == nil; {
		line, size, err := lines.Next()
		if err == io.EOF {
			return nil
		}
		f.line++
		if errors.Is(err, bufio.ErrTooLong) {
			err = errTooLarge
		}
		if err == nil {
			err = p.addLine(f, line, size)
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", f.line, err)
		}
	}
	return ctx.Err()
}

var errTooLarge = fmt.Errorf("too long: a record must be smaller than %s", units.Size(wire.MaxBatchBody))

// readValue returns the value for --file, or nil for --tombstone.
func (o *produceOptions) readValue(stdin io.Reader) ([]byte, error) {
	if o.tombstone {
		return nil, nil
	}
	input := stdin
	if o.file != "-" {
		file, err := os.Open(program.FromCaller(o.file))
		if err != nil {
			return nil, err
		}
		defer file.Close()
		input = file
	}
	return io.ReadAll(io.LimitReader(input, wire.MaxBatchBody)) // with this length, the record is too long
}

// addLine adds the record in a line, which has size bytes in the input.
func (p *producer) addLine(f *filler, line []byte, size int) (err error) {
	o := &p.options
	r := recordtext.Record{Partition: recordtext.NoPartition, Record: client.Record{Timestamp: f.now, Key: o.key, Value: line, Headers: o.headers}}
	switch {
	case o.json && len(bytes.TrimSpace(line)) == 0:
		return nil
	case o.json:
		if r, err = recordtext.ParseJSON(line, f.now); err != nil {
			return err
		}
		r.Headers = append(r.Headers, o.headers...)
	case o.separator != nil:
		if key, value, found := bytes.Cut(line, o.separator); found {
			r.Key, r.Value = key, value
		}
	}
	return f.add(&r.Record, p.partitionOf(&r, f.line), size)
}

// partitionOf returns the partition for a record in a line, or nil if any one will do.
func (p *producer) partitionOf(r *recordtext.Record, line uint64) (byKey *client.Partition) {
	p.warnOfMissingPartition(r.Partition, line)
	if p.only != nil {
		return p.only
	}
	if r.Key != nil {
		byKey = p.topic.PartitionFor(r.Key)
	}
	if r.Partition == recordtext.NoPartition || p.options.repartition {
		return byKey
	}
	all := p.topic.Partitions()
	if r.Partition >= len(all) {
		return byKey
	}
	named := all[r.Partition]
	if byKey != nil && byKey != named && !p.warned {
		p.warned = true
		p.app.Warn("line %d keeps partition %d, but new records with its key go to partition %d; --repartition lets the keys choose", line, named.Index(), byKey.Index())
	}
	return named
}

// warnOfMissingPartition warns once if a line names a partition that the topic does not have, unless a flag overrides the lines.
func (p *producer) warnOfMissingPartition(partition int, line uint64) {
	if partition == recordtext.NoPartition || p.warnedOfMissing {
		return
	}
	overridden := p.options.repartition || p.options.partition != recordtext.NoPartition
	if overridden || partition < len(p.topic.Partitions()) {
		return
	}
	p.warnedOfMissing = true
	p.app.Warn("line %d names partition %d, which topic %q does not have; such records go to another partition", line, partition, p.topic.Name())
}
