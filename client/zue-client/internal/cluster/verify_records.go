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

// The hash chain does not cover the records of cleaned segments, which are written by the cleaner, and also by restore,
// recover, salvage and state transfer. So verify reads these records from all nodes. Because nodes clean at different
// times, a node may be missing deleted or overwritten records, but no others.

// maxSuspects limits the memory of "cluster verify". A suspect is a record that some nodes are missing. It is
// remembered until a newer record with the same key shows that compaction may have removed it. With three nodes, this
// many suspects take about 400 MB.
const maxSuspects = 1 << 20

// nodeRecord describes, for the output of "cluster verify", the record that one node has where the nodes' logs differ.
type nodeRecord struct {
	Node      uint16 `json:"node"`
	Missing   bool   `json:"missing,omitempty"`
	Topic     string `json:"topic,omitempty"` // empty if the topic was deleted or is hidden from clients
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
	node   uint16
	tail   *client.Tail
	offset uint64 // global offset of the current record; math.MaxUint64 after the last one
}

// advance moves to the node's next record. At the end, it sets r.offset to math.MaxUint64, which sorts after all
// offsets.
func (r *logReader) advance(ctx context.Context) error {
	if r.tail.Next(ctx) {
		r.offset = r.tail.GlobalOffset()
		return nil
	}
	r.offset = math.MaxUint64
	if err := r.tail.Err(); err != nil {
		return fmt.Errorf("node %d: %w", r.node, err)
	}
	return nil
}

// merge reads the global offsets [from, to) from all nodes in lockstep. For each offset at which any node has a record,
// it calls visit with the readers of the nodes that have one, until visit returns false.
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
		next := slices.MinFunc(readers, func(a, b *logReader) int { return cmp.Compare(a.offset, b.offset) }).offset
		if next == math.MaxUint64 {
			return nil
		}
		have = slices.DeleteFunc(append(have[:0], readers...), func(r *logReader) bool { return r.offset != next })
		if more, err := visit(have); !more || err != nil {
			return err
		}
	}
}

// recordKey identifies a record key within a partition, by the key's hash.
type recordKey struct {
	partition uint32
	hash      [sha256.Size]byte
}

func keyOf(t *client.Tail) recordKey {
	return recordKey{t.Partition().Number(), sha256.Sum256(t.Record().Key)}
}

// difference lists the record that each node has at a global offset where the nodes disagree.
type difference struct {
	offset  uint64
	records []nodeRecord
}

// topicState holds what verify needs to decide whether a node may legitimately have removed a record of a topic.
type topicState struct {
	logStartOffsets map[uint32]uint64 // the log start offset of each partition, by its cluster-wide number
	compacted       bool
}

// comparison is the state of comparing the records of all nodes.
type comparison struct {
	*verification
	app    *app
	topics map[string]topicState
	// suspects are records of compacted topics that some nodes are missing. A later record with the same key clears a
	// suspect, because compaction then explains its absence.
	suspects map[recordKey]difference
	mismatch *difference
}

// compareRecords reads the part of the log that hashes do not cover from all nodes, compares it record by record, and
// stores any difference in v.
func (a *app) compareRecords(ctx context.Context, v *verification) error {
	c := &comparison{verification: v, app: a, topics: map[string]topicState{}, suspects: map[recordKey]difference{}}
	end, err := c.lastStableOffset(ctx)
	if err != nil {
		return fmt.Errorf("compare the records before global offset %d, which --from %[1]d skips: %w",
			v.hashedFrom, err)
	}
	if end < v.hashedFrom {
		return fmt.Errorf("an open transaction hides global offsets %d to %d: "+
			"wait until it ends, or compare the others with --to %[1]d and --from %[3]d",
			end, v.hashedFrom-1, v.hashedFrom)
	}
	var done atomic.Int64
	defer progress.Start(a.Stderr, "comparing", "records", -1, done.Load)()
	err = v.merge(ctx, v.From, v.hashedFrom, func(have []*logReader) (bool, error) {
		done.Add(1)
		err := c.compare(ctx, have)
		return c.mismatch == nil, err
	})
	if err == nil && c.mismatch == nil {
		// Check that compaction or retention explains each record that only some nodes have.
		err = c.findOverwrites(ctx)
	}
	if c.mismatch != nil {
		v.Offset, v.Records = &c.mismatch.offset, c.mismatch.records
	}
	return err
}

// lastStableOffset returns the offset in the whole log up to which every node serves records. An open transaction holds
// it back.
func (c *comparison) lastStableOffset(ctx context.Context) (uint64, error) {
	stable := uint64(math.MaxUint64)
	for i, cl := range c.clients {
		end, err := cl.Log().EndOffset(c.app.Limit(ctx))
		if err != nil {
			return 0, fmt.Errorf("node %d: %w", c.Nodes[i], err)
		}
		stable = min(stable, end)
	}
	return stable, nil
}

// compare checks one global offset, given the readers of the nodes that have a record there. It sets c.mismatch if the
// records differ, or if a node is missing a record that neither retention nor compaction can have removed.
func (c *comparison) compare(ctx context.Context, holders []*logReader) error {
	t := holders[0].tail
	// If some nodes lacked an older record with this key, this newer record shows that compaction could remove it.
	c.clearSuspect(t)
	if slices.ContainsFunc(holders[1:], func(r *logReader) bool { return !sameRecord(t, r.tail) }) {
		c.mismatch = new(c.describe(holders))
		return nil
	}
	offset := holders[0].offset
	if len(holders) == len(c.Nodes) || offset < c.From {
		return nil
	}
	c.Removed++
	if err := c.checkMissingRecord(ctx, holders); err != nil || c.mismatch == nil {
		return err
	}
	err := c.skipTiered(ctx)
	if offset < c.From {
		c.mismatch = nil
	}
	return err
}

// skipTiered moves c.From past the records that have gone to tiered storage since the comparison began. A node's reader
// skips all records before them, so they only seem to be missing there.
func (c *comparison) skipTiered(ctx context.Context) error {
	for i, cl := range c.clients {
		st, err := cl.Status(c.app.Limit(ctx))
		if err != nil {
			return fmt.Errorf("node %d: %w", c.Nodes[i], err)
		}
		if from := min(tieredEnd(st.Bucket), c.hashedFrom); from > c.From {
			c.From, c.Removed = from, 0
		}
	}
	return nil
}

// checkMissingRecord checks whether retention or compaction explains why only some nodes have a record. holders are the
// readers of those nodes. If neither can explain it, the logs have diverged, and the record is stored in c.mismatch.
func (c *comparison) checkMissingRecord(ctx context.Context, holders []*logReader) error {
	t := holders[0].tail
	p, r := t.Partition(), t.Record()
	if known, ok := c.topics[p.Topic()]; ok && !known.compacted && !known.removed(p.Number(), r.Offset) {
		delete(c.topics, p.Topic()) // reload the cached log start offsets, because the record may have expired since
	}
	topic, err := c.topic(ctx, p.Topic())
	switch {
	case err != nil:
		return err
	case topic.removed(p.Number(), r.Offset): // it has expired or was deleted
	case !topic.compacted || r.Key == nil:
		c.mismatch = new(c.describe(holders))
	case r.Value == nil: // compaction can remove a tombstone even without a newer record
	case len(c.suspects) == maxSuspects:
		return fmt.Errorf("some nodes have compacted more than %d keys that others have not: "+
			"retry later, or compare a part with --to %d", maxSuspects, holders[0].offset)
	default:
		// Compaction explains the absence only if a newer record with this key turns up. Remember it until then.
		c.suspects[keyOf(t)] = c.describe(holders)
	}
	return nil
}

// removed reports whether the record at an offset has expired, was trimmed, or belongs to a deleted topic.
func (s topicState) removed(partition uint32, offset uint64) bool {
	first, exists := s.logStartOffsets[partition]
	return !exists || offset < first
}

// topic returns the state of a topic from c.topics, and fetches it if it is missing there. A deleted topic has no
// partitions.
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
	state.logStartOffsets = map[uint32]uint64{}
	for i, u := range usage {
		state.logStartOffsets[topic.Partitions()[i].Number()] = u.First
	}
	state.compacted = slices.ContainsFunc(settings, func(s api.Setting) bool {
		return s.Name == "cleanup.policy" && strings.Contains(s.Value, "compact")
	})
	return state, nil
}

// clearSuspect forgets a missing record that has the same key as the current record of t, because compaction then
// explains why some nodes no longer have it.
func (c *comparison) clearSuspect(t *client.Tail) {
	if len(c.suspects) > 0 && t.Record().Key != nil {
		delete(c.suspects, keyOf(t))
	}
}

// findOverwrites checks the records in c.suspects, which are missing from some nodes. Compaction explains such a record
// if the rest of the log has a newer one with the same key. findOverwrites sets c.mismatch to the earliest suspect that
// neither compaction nor retention explains.
func (c *comparison) findOverwrites(ctx context.Context) error {
	// Search from where the record-by-record comparison ended. Do a second round for the records that are appended
	// during the first, because they may overwrite a suspect too.
	from := c.hashedFrom
	for round := 0; round < 2 && len(c.suspects) > 0; round++ {
		end, err := c.lastStableOffset(ctx)
		if err != nil {
			return err
		}
		err = c.merge(ctx, from, end, func(have []*logReader) (bool, error) {
			c.clearSuspect(have[0].tail)
			return len(c.suspects) > 0, nil
		})
		if err != nil {
			return err
		}
		from = end
	}
	if len(c.suspects) == 0 {
		return nil
	}
	if err := c.skipTiered(ctx); err != nil {
		return err
	}
	clear(c.topics) // the suspects may have expired, or their topics may have been deleted
	for key, d := range c.suspects {
		if d.offset < c.From {
			continue
		}
		r := d.records[slices.IndexFunc(d.records, func(r nodeRecord) bool { return !r.Missing })]
		topic, err := c.topic(ctx, r.Topic)
		if err != nil {
			return err
		}
		if !topic.removed(key.partition, r.Offset) && (c.mismatch == nil || d.offset < c.mismatch.offset) {
			c.mismatch = &d
		}
	}
	return nil
}

// sameRecord reports whether the current records of two iterators are equal, including their partition and offset.
func sameRecord(a, b *client.Tail) bool {
	x, y := a.Record(), b.Record()
	same := func(p, q []byte) bool { return bytes.Equal(p, q) && (p == nil) == (q == nil) }
	sameHeader := func(p, q batch.RecordHeader) bool { return bytes.Equal(p.Key, q.Key) && same(p.Value, q.Value) }
	return a.Partition().Number() == b.Partition().Number() && x.Offset == y.Offset && x.Timestamp == y.Timestamp &&
		same(x.Key, y.Key) && same(x.Value, y.Value) && slices.EqualFunc(x.Headers, y.Headers, sameHeader)
}

// describe reports which record each node has at an offset where the logs differ. holders are the readers of the nodes
// that have a record there. All other nodes are reported as missing it.
func (c *comparison) describe(holders []*logReader) difference {
	d := difference{offset: holders[0].offset}
	for _, node := range c.Nodes {
		r := nodeRecord{Node: node, Missing: true}
		if i := slices.IndexFunc(holders, func(r *logReader) bool { return r.node == node }); i >= 0 {
			p, record := holders[i].tail.Partition(), holders[i].tail.Record()
			hash := sha256.Sum256(batch.Append(nil, []batch.Record{record}, 0))
			r = nodeRecord{
				Node:      node,
				Topic:     p.Topic(),
				Partition: p.Index(),
				Offset:    record.Offset,
				Hash:      fmt.Sprintf("%x", hash[:8]),
			}
		}
		d.records = append(d.records, r)
	}
	return d
}
