package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

// The chain of hashes does not cover the records of cleaned segments. Restore, recover, salvage and copying a log also write such segments.
// So verify reads these records from all nodes. The nodes clean at different times, so a node may lack dead records, but no others.

// maxSuspects limits the memory for records that wait for a later record with their key, to about 400 MB with three nodes.
const maxSuspects = 1 << 20

// nodeRecord is the record that a node has at a global offset.
type nodeRecord struct {
	Node      uint16 `json:"node"`
	Missing   bool   `json:"missing,omitempty"`
	Topic     string `json:"topic,omitempty"` // unless it was deleted, or no client may see it
	Partition int    `json:"partition"`
	Offset    uint64 `json:"offset"`
	Hash      string `json:"hash,omitempty"` // of the key, the value, the headers and the timestamp
}

// String describes the record.
func (r nodeRecord) String() string {
	switch {
	case r.Missing:
		return "no record"
	case r.Topic == "":
		return fmt.Sprintf("offset %d of a deleted or hidden topic, hash %s", r.Offset, r.Hash)
	}
	return fmt.Sprintf("topic %s, partition %d, offset %d, hash %s", r.Topic, r.Partition, r.Offset, r.Hash)
}

// logReader reads the log of one node.
type logReader struct {
	node uint16
	tail *client.Tail
	at   uint64 // global offset of the current record; math.MaxUint64 after the last one
}

func (r *logReader) advance(ctx context.Context) error {
	if r.tail.Next(ctx) {
		r.at = r.tail.GlobalOffset()
		return nil
	}
	r.at = math.MaxUint64
	if err := r.tail.Err(); err != nil {
		return fmt.Errorf("node %d: %w", r.node, err)
	}
	return nil
}

// merge reads the logs of all nodes from offset from to before to. For each global offset at which a node has a record, it
// calls visit with the readers of these nodes, until visit returns false.
func (v *verification) merge(ctx context.Context, from, to uint64, visit func(have []*logReader) (bool, error)) error {
	var readers, have []*logReader
	for i, c := range v.clients {
		r := &logReader{node: v.Nodes[i], tail: c.Log().Tail(from, client.TailOptions{To: []uint64{to}})}
		defer r.tail.Close()
		readers = append(readers, r)
	}
	have = append(have, readers...)
	for {
		for _, r := range have {
			if err := r.advance(ctx); err != nil {
				return err
			}
		}
		next := slices.MinFunc(readers, func(a, b *logReader) int { return cmp.Compare(a.at, b.at) }).at
		if next == math.MaxUint64 {
			return nil
		}
		have = slices.DeleteFunc(append(have[:0], readers...), func(r *logReader) bool { return r.at != next })
		if more, err := visit(have); !more || err != nil {
			return err
		}
	}
}

// recordKey is a key in a partition.
type recordKey struct {
	partition uint32
	hash      [sha256.Size]byte
}

func keyOf(t *client.Tail) recordKey {
	return recordKey{t.Partition().Number(), sha256.Sum256(t.Record().Key)}
}

// difference is what the nodes have at a global offset.
type difference struct {
	offset  uint64
	records []nodeRecord
}

// topicState says which records of a topic are dead.
type topicState struct {
	first     map[uint32]uint64 // the first offset of each partition, by its number
	compacted bool
}

// comparison is the state of comparing the records of all nodes.
type comparison struct {
	*verification
	app    *app
	topics map[string]topicState
	// suspects are records that some nodes lack. They are dead if a later record has their key.
	suspects map[recordKey]difference
	found    *difference
}

// compareRecords compares the records before v.chained.
func (a *app) compareRecords(ctx context.Context, v *verification) error {
	c := &comparison{verification: v, app: a, topics: map[string]topicState{}, suspects: map[recordKey]difference{}}
	end, err := c.lastStableOffset(ctx)
	if err != nil {
		return fmt.Errorf("compare the records before global offset %d, which --from %[1]d skips: %w", v.chained, err)
	}
	if end < v.chained {
		return fmt.Errorf("an open transaction hides global offsets %d to %d: wait until it ends, or compare the others with --to %[1]d and --from %[3]d",
			end, v.chained-1, v.chained)
	}
	var done atomic.Int64
	defer progress.Start(a.Stderr, "comparing", "records", -1, done.Load)()
	err = v.merge(ctx, v.From, v.chained, func(have []*logReader) (bool, error) {
		done.Add(1)
		err := c.compare(ctx, have)
		return c.found == nil, err
	})
	if err == nil && c.found == nil {
		err = c.findOverwrites(ctx)
	}
	if c.found != nil {
		v.Offset, v.Records = &c.found.offset, c.found.records
	}
	return err
}

// lastStableOffset returns the global offset up to which all nodes serve records.
func (c *comparison) lastStableOffset(ctx context.Context) (uint64, error) {
	stable := uint64(math.MaxUint64)
	for i, cl := range c.clients {
		end, err := cl.Log().ReadIndex(c.app.Limit(ctx))
		if err != nil {
			return 0, fmt.Errorf("node %d: %w", c.Nodes[i], err)
		}
		stable = min(stable, end)
	}
	return stable, nil
}

// compare compares what the nodes have at one global offset.
func (c *comparison) compare(ctx context.Context, have []*logReader) error {
	t := have[0].tail
	c.overwrite(t)
	if slices.ContainsFunc(have[1:], func(r *logReader) bool { return !sameRecord(t, r.tail) }) {
		c.found = new(c.describe(have))
		return nil
	}
	if len(have) == len(c.Nodes) {
		return nil
	}
	c.Removed++
	p, r := t.Partition(), t.Record()
	if known, ok := c.topics[p.Topic()]; ok && !known.compacted && !known.removed(p.Number(), r.Offset) {
		delete(c.topics, p.Topic()) // the record may have expired since
	}
	topic, err := c.topic(ctx, p.Topic())
	switch {
	case err != nil:
		return err
	case topic.removed(p.Number(), r.Offset):
	case !topic.compacted || r.Key == nil:
		c.found = new(c.describe(have))
	case r.Value == nil: // a tombstone
	case len(c.suspects) == maxSuspects:
		return fmt.Errorf("some nodes have compacted more than %d keys that others have not: retry later, or compare a part with --to %d", maxSuspects, have[0].at)
	default:
		c.suspects[keyOf(t)] = c.describe(have)
	}
	return nil
}

// removed reports whether the record at an offset has expired, was trimmed, or belongs to a deleted topic.
func (s topicState) removed(partition uint32, offset uint64) bool {
	first, exists := s.first[partition]
	return !exists || offset < first
}

// topic returns the state of a topic from c.topics, and fetches it if it is missing there. A deleted topic has no partitions.
func (c *comparison) topic(ctx context.Context, name string) (topicState, error) {
	if state, known := c.topics[name]; known || name == "" {
		return state, nil
	}
	state, err := fetchTopicState(c.app.Limit(ctx), c.clients[0], name)
	if err != nil && !errors.Is(err, client.ErrUnknownTopic) {
		return state, err
	}
	c.topics[name] = state
	return state, nil
}

// fetchTopicState returns the present state of a topic.
func fetchTopicState(ctx context.Context, c *client.Client, name string) (state topicState, err error) {
	topic, err := c.Topic(ctx, name)
	if err != nil {
		return state, err
	}
	usage, err := cli.CurrentUsage(ctx, c, topic)
	if err != nil {
		return state, err
	}
	settings, err := topic.Settings(ctx)
	if err != nil {
		return state, err
	}
	state.first = map[uint32]uint64{}
	for i, u := range usage {
		state.first[topic.Partitions()[i].Number()] = u.First
	}
	state.compacted = slices.ContainsFunc(settings, func(s api.Setting) bool { return s.Name == "cleanup.policy" && strings.Contains(s.Value, "compact") })
	return state, nil
}

// overwrite clears the suspect that the current record of t overwrites.
func (c *comparison) overwrite(t *client.Tail) {
	if len(c.suspects) > 0 && t.Record().Key != nil {
		delete(c.suspects, keyOf(t))
	}
}

// findOverwrites reads the rest of the logs until no suspect is left. Otherwise the nodes differ at the first one.
func (c *comparison) findOverwrites(ctx context.Context) error {
	// A record that is appended during the first round may overwrite a suspect. The second round finds it.
	from := c.chained
	for round := 0; round < 2 && len(c.suspects) > 0; round++ {
		end, err := c.lastStableOffset(ctx)
		if err != nil {
			return err
		}
		err = c.merge(ctx, from, end, func(have []*logReader) (bool, error) {
			c.overwrite(have[0].tail)
			return len(c.suspects) > 0, nil
		})
		if err != nil {
			return err
		}
		from = end
	}
	clear(c.topics) // the suspects may have expired, or their topics may have been deleted
	for key, d := range c.suspects {
		r := d.records[slices.IndexFunc(d.records, func(r nodeRecord) bool { return !r.Missing })]
		topic, err := c.topic(ctx, r.Topic)
		if err != nil {
			return err
		}
		if !topic.removed(key.partition, r.Offset) && (c.found == nil || d.offset < c.found.offset) {
			c.found = &d
		}
	}
	return nil
}

// sameRecord reports whether the current records of two tails are equal.
func sameRecord(a, b *client.Tail) bool {
	x, y := a.Record(), b.Record()
	same := func(p, q []byte) bool { return bytes.Equal(p, q) && (p == nil) == (q == nil) }
	sameHeader := func(p, q batch.RecordHeader) bool { return bytes.Equal(p.Key, q.Key) && same(p.Value, q.Value) }
	return a.Partition().Number() == b.Partition().Number() && x.Offset == y.Offset && x.Timestamp == y.Timestamp &&
		same(x.Key, y.Key) && same(x.Value, y.Value) && slices.EqualFunc(x.Headers, y.Headers, sameHeader)
}

// describe returns what each node has at the global offset of the readers.
func (c *comparison) describe(have []*logReader) difference {
	d := difference{offset: have[0].at}
	for _, node := range c.Nodes {
		r := nodeRecord{Node: node, Missing: true}
		if i := slices.IndexFunc(have, func(r *logReader) bool { return r.node == node }); i >= 0 {
			p, record := have[i].tail.Partition(), have[i].tail.Record()
			hash := sha256.Sum256(batch.Append(nil, []batch.Record{record}, 0))
			r = nodeRecord{Node: node, Topic: p.Topic(), Partition: p.Index(), Offset: record.Offset, Hash: fmt.Sprintf("%x", hash[:8])}
		}
		d.records = append(d.records, r)
	}
	return d
}
