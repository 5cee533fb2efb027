package records

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/partitioner"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// defaultBatchBytes is below Kafka's default of max.message.bytes, so that the batches can be mirrored.
	defaultBatchBytes = 1_000_000
	maxBatchBytes     = 8 << 20
	// maxJSONLine limits an input line with --json. It fits the largest record even if every byte needs a 6-byte
	// escape, together with its decoded key and value.
	maxJSONLine = 6*wire.MaxRecord + 2*maxDecodedBytes + 16<<10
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
	// repartition ignores the "partition" member of JSON input lines.
	repartition bool
	encoding    recordtext.Encoding

	conditional    bool   // --expect-offset was given
	expectedOffset uint64 // if conditional: the offset that the first record must get
	codec          batch.Codec
	batchBytes     int

	schedule scheduling
}

func (a *app) produceCommand() *cobra.Command {
	var o produceOptions
	cmd := &cobra.Command{
		Use:   "produce <topic>",
		Short: "Append the lines of standard input, a file or a tombstone",
		Long: `produce appends each line of standard input to <topic> as a record, and skips empty lines. The key
determines the partition in the same way as in Kafka's Java client. Records without a key are spread over the
partitions. Text from Windows, with CRLF or a byte order mark, gives the same records as other text. To store exact
bytes, use --file or --json.

A tombstone also goes to each other partition in which its key has a value, unless you name its partition or give
--expect-offset. produce reads the topic to find these partitions. If you may not read it, all partitions get one.
With --json, a null value counts as a tombstone only in a compacted topic.

With --json, each line is a record in the format that "consume --json" prints. Only "value" is required, and it can be
a string or nested JSON, as in {"value":{"order":1}}. A record keeps its partition number if <topic> has that partition.

With --value-subject or --key-subject, each value or key is JSON, which produce encodes with the subject's schema from
the registry. If a line does not match, produce names the field, and stops without storing the lines that it has not
sent yet.

With --at or --delay, the cluster appends the records to <topic> when they are due. produce then prints an id for each
record, with which "zue-client schedule cancel" cancels it. A scheduled tombstone goes to only one partition.

When a connection breaks or the leader changes, produce retries for up to --timeout, without creating duplicates. If
it fails, it reports which lines were stored.`,
		Example: `  zue-client produce orders < lines.txt
  zue-client produce orders --key-separator '\t' --header source=import < orders.tsv
  zue-client produce orders --key 17 --tombstone
  zue-client produce orders --value-subject orders-value < orders.jsonl
  zue-client produce invoices --key 17 --file invoice.pdf
  echo "trial ends" | zue-client produce reminders --delay 14d --id trial-17
  zue-client consume orders --json | zue-client produce copy --json`,
		Args: cli.WantArgs("topic"), ValidArgsFunction: cli.Positions(a.TopicNames()),
		PreRunE: func(cmd *cobra.Command, args []string) error {
			o.json = a.JSON
			return cmp.Or(o.parseFlags(cmd), o.schedule.parseFlags(cmd, args[0]))
		},
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.produce(cmd.Context(), s, args[0], o)
		}),
	}
	flags := cmd.Flags()
	flags.StringP("key", "k", "", "`key` of the records (default none)")
	flags.StringP("key-separator", "K", "",
		"split each line into key and value at this `text`, such as '\\t'; a line without it is only a value")
	flags.StringArrayP("header", "H", nil, "add the header `key=value` to each record; can be repeated")
	flags.IntVarP(&o.partition, "partition", "p", 0, "`number` of the partition (default depends on the key)")
	flags.StringVar(&o.file, "file", "", "append this `file` as one record; - is standard input")
	flags.BoolVar(&o.tombstone, "tombstone", false,
		"append a record without a value, which deletes --key from a compacted topic")
	flags.BoolVar(&o.repartition, "repartition", false,
		"with --json: ignore the partition numbers in the input, and partition by key")
	flags.Uint64Var(&o.expectedOffset, "expect-offset", 0, "append only if the first record would get this `offset`")
	flags.StringP("compression", "z", "none", "compression `codec`: none, gzip, snappy, lz4 or zstd")
	flags.Var(program.SizeFlag(&o.batchBytes), "batch-bytes",
		"maximum size of the records in one request (default 1MB, or the topic's max.message.bytes if that is less)")
	o.schedule.addFlags(cmd)
	addSchemaFlags(cmd, "key", &o.encoding.Key)
	addSchemaFlags(cmd, "value", &o.encoding.Value)
	cli.CompleteFlag(cmd, "compression", cli.Words("none", "gzip", "snappy", "lz4", "zstd"))
	return cmd
}

// parseFlags validates the flags, and sets the options that need parsing.
func (o *produceOptions) parseFlags(cmd *cobra.Command) (err error) {
	flags := cmd.Flags()
	text := func(flag string) string { return flags.Lookup(flag).Value.String() }
	if err := cmp.Or(
		cli.Exclusive(cmd, "json", "key", "key-separator", "file", "tombstone"),
		cli.Exclusive(cmd, "key-separator", "file", "tombstone"), cli.Exclusive(cmd, "file", "tombstone"),
		cli.Needs(cmd, "tombstone", "key"), cli.Needs(cmd, "repartition", "json"),
		checkSchemaFlags(cmd, "key", o.encoding.Key), checkSchemaFlags(cmd, "value", o.encoding.Value),
	); err != nil {
		return err
	}
	if flags.Changed("key") {
		o.key = []byte(text("key"))
	}
	if flags.Changed("key-separator") {
		separator, err := recordtext.Unescape(text("key-separator"))
		if err != nil || separator == "" || strings.Contains(separator, "\n") {
			return program.Usagef(`--key-separator %q: must be a part of a line, such as : or '\t'`,
				text("key-separator"))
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
		return program.Usagef("--batch-bytes %d: must be between 1 and %s",
			o.batchBytes, units.ExactSize(maxBatchBytes))
	case o.encoding.Key.Subject != "" && o.key == nil && o.separator == nil && !o.json:
		return program.Usagef("--key-subject: needs --key, --key-separator or --json")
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
	topic, err := c.Topic(a.Limit(ctx), name)
	if err != nil {
		return cli.NeedsPermission(api.PermissionWrite, err)
	}
	p := &producer{app: a, options: o, topic: topic, appender: c.AtomicProducer()}
	if err := p.prepareEncoding(ctx, c); err != nil {
		return err
	}
	if p.fixedPartition, err = p.options.onlyPartition(topic); err != nil {
		return err
	}
	if schedule := &p.options.schedule; schedule.enabled {
		err = schedule.open(a.Limit(ctx), c, name)
		topic = schedule.topic
	} else {
		p.strays, err = p.newStrayKeys(ctx, c)
	}
	if err != nil {
		return err
	}
	if o.batchBytes == 0 {
		if p.options.batchBytes, err = batchBytesOf(a.Limit(ctx), topic); err != nil {
			return err
		}
	}
	return p.run(ctx)
}

// onlyPartition returns the partition to which all records go, or nil if it must be chosen for each record.
func (o *produceOptions) onlyPartition(topic *client.Topic) (*client.Partition, error) {
	switch n := len(topic.Partitions()); {
	case o.partition != recordtext.NoPartition:
		return topic.Partition(o.partition)
	case n == 1:
		return topic.Partition(0)
	case o.tombstone && !o.conditional:
		return nil, nil
	case o.key != nil && o.separator == nil:
		return topic.PartitionFor(o.key), nil
	case o.conditional:
		return nil, program.Usagef("--expect-offset: needs --partition or --key, because topic %q has %s, "+
			"with offsets of their own", topic.Name(), units.Count(n, "partition"))
	}
	return nil, nil
}

// batchBytesOf returns the default of --batch-bytes for a topic.
func batchBytesOf(ctx context.Context, topic *client.Topic) (int, error) {
	settings, err := topic.Settings(ctx)
	bytes := defaultBatchBytes
	for _, s := range settings {
		isSizeLimit := s.Name == "max.message.bytes" || s.Name == "max.decompressed.message.bytes"
		if n, err := strconv.Atoi(s.Value); err == nil && isSizeLimit {
			bytes = min(bytes, n-batch.FrameSize-batch.HeaderSize)
		}
	}
	return bytes, err
}

// fill parses the input into records and adds them to f, which groups them into requests. It returns at the end of the
// input or at the first error.
func (p *producer) fill(ctx context.Context, f *filler) error {
	o := &p.options
	if o.tombstone || o.file != "" {
		value, err := o.readValue(f)
		if err != nil {
			return err
		}
		f.line = 1
		if value, err = o.encoding.EncodeValue(value); err != nil {
			return fmt.Errorf("%s: %w", o.file, err)
		}
		record := client.Record{Timestamp: f.now, Key: o.key, Value: value, Headers: o.headers}
		err = p.addRecord(ctx, f, &recordtext.Record{Record: record, Partition: recordtext.NoPartition}, 0)
		if err != nil && !o.tombstone {
			return fmt.Errorf("%s: %w", o.file, err)
		}
		return err
	}
	return p.addLines(ctx, f)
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
	if o.encoding.Value.Subject != "" { // the file is a text with JSON, and not the very bytes to store
		input = usertext.NewReader(input)
	}
	value, err := io.ReadAll(io.LimitReader(input, wire.MaxBatchBody))
	if len(value) == wire.MaxBatchBody {
		return nil, fmt.Errorf("%s: %w", o.file, errTooLarge)
	}
	return value, err
}

// addRecord chooses the partition for r, and adds r to f. size is the length of its input line.
func (p *producer) addRecord(ctx context.Context, f *filler, r *recordtext.Record, size int) error {
	to := p.partitionOf(r, f)
	named := !p.options.repartition && to != nil && r.Partition == to.Index()
	if p.options.schedule.enabled {
		if !named && p.options.partition == recordtext.NoPartition {
			to = nil // the key decides when the record is due, because the topic may have grown by then
		}
		return p.options.schedule.add(f, r, to, size)
	}
	switch {
	case p.strays == nil || r.Key == nil:
	case r.Value != nil:
		p.strays.note(r.Key, to)
	case !named:
		if err := p.copyTombstone(ctx, f, &r.Record); err != nil {
			return err
		}
	}
	return f.add(&r.Record, to, size)
}

// partitionOf chooses the partition for r, or returns nil if any partition will do. A partition that is fixed for the
// whole input comes first, then one that the JSON input line names, and then that of the key.
func (p *producer) partitionOf(r *recordtext.Record, f *filler) *client.Partition {
	p.warnOfMissingPartition(r.Partition, f)
	if p.fixedPartition != nil {
		return p.fixedPartition
	}
	var byKey *client.Partition
	if r.Key != nil {
		byKey = f.partitions[partitioner.Of(r.Key, len(f.partitions))]
	}
	if r.Partition == recordtext.NoPartition || p.options.repartition {
		return byKey
	}
	if r.Partition >= len(f.partitions) {
		return byKey
	}
	named := f.partitions[r.Partition]
	if byKey != nil && byKey != named && !p.warnedOfMismatch {
		p.warnedOfMismatch = true
		p.app.Warn("line %d keeps partition %d, but new records with its key go to partition %d; "+
			"--repartition lets the keys choose", f.line, named.Index(), byKey.Index())
	}
	return named
}

// warnOfMissingPartition warns once if a JSON input line names a partition that the topic does not have. It does not
// warn with --partition or --repartition, because the partition numbers in the input are then ignored.
func (p *producer) warnOfMissingPartition(partition int, f *filler) {
	if partition == recordtext.NoPartition || p.warnedOfMissing {
		return
	}
	overridden := p.options.repartition || p.options.partition != recordtext.NoPartition
	if overridden || partition < len(f.partitions) {
		return
	}
	p.warnedOfMissing = true
	p.app.Warn("line %d names partition %d, which topic %q does not have; such records go to another partition",
		f.line, partition, p.topic.Name())
}
