package records

import (
	"bytes"
	"context"
	"fmt"
	"hash/maphash"
	"slices"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// A tombstone deletes its key only in its own partition, and producers disagree on the partition of a key. So produce
// copies a tombstone to each other partition in which the key has a value.

// maxStrayKeys limits the memory of strayKeys to about 100 MB.
const maxStrayKeys = 1 << 20

// strayKeys knows the keys that have a value in another partition than the one that produce would choose.
type strayKeys struct {
	topic *client.Topic
	only  []byte // the only key of interest, or nil

	seed       maphash.Seed
	partitions map[uint64][]*client.Partition // by the key's hash; a collision merely causes a needless tombstone
	anywhere   bool                           // the user may not read the topic, or there are too many such keys

	reader     *consumer
	unread     *source   // nil before the first search
	searchedAt time.Time // when the last search began
}

// note records that a partition has a value for key.
func (s *strayKeys) note(key []byte, in *client.Partition) {
	if key == nil || s.anywhere || s.only != nil && !bytes.Equal(key, s.only) || in == s.topic.PartitionFor(key) {
		return
	}
	hash := maphash.Bytes(s.seed, key)
	if !slices.Contains(s.partitions[hash], in) {
		s.partitions[hash] = append(s.partitions[hash], in)
	}
	s.anywhere = len(s.partitions) > maxStrayKeys
}

// search reads the records that the topic has got since the last search.
func (s *strayKeys) search(ctx context.Context) (err error) {
	s.searchedAt = time.Now()
	if s.unread == nil {
		s.unread, err = s.reader.findRanges(ctx, []string{s.topic.Name()})
	} else {
		err = s.reader.extendToCurrentEnds(ctx, s.unread)
	}
	if err == nil {
		err = s.reader.scan(ctx, s.unread, false, nil, func(r *recordtext.Record, _ int, _ uint64) bool {
			if all := s.topic.Partitions(); r.Value != nil && r.Partition < len(all) {
				s.note(r.Key, all[r.Partition])
			}
			return !s.anywhere
		})
	}
	if cli.IsCode(err, wire.CodeForbidden) {
		s.anywhere = true
		return nil
	}
	return err
}

// mayHave returns the partitions in which key may have had a value at the given time. They can include its usual one.
func (s *strayKeys) mayHave(ctx context.Context, key []byte, at time.Time) ([]*client.Partition, error) {
	if !s.anywhere && !s.searchedAt.After(at) {
		if err := s.search(ctx); err != nil {
			return nil, fmt.Errorf("search the partitions for the key, which --partition skips: %w", err)
		}
	}
	all := s.topic.Partitions()
	if s.anywhere {
		return all, nil
	}
	found := slices.Clone(s.partitions[maphash.Bytes(s.seed, key)])
	for _, r := range s.unread.ranges {
		hiddenByTransaction := r.to < r.end
		if index := r.partition.Index(); hiddenByTransaction && index < len(all) && !slices.Contains(found, all[index]) {
			found = append(found, all[index])
		}
	}
	return found, nil
}

// newStrayKeys returns nil if the flags say where all tombstones go, or if the input cannot have any.
func (p *producer) newStrayKeys(ctx context.Context, c *client.Client) (*strayKeys, error) {
	o := &p.options
	placed := o.partition != recordtext.NoPartition || o.conditional || len(p.topic.Partitions()) == 1
	if placed || !o.tombstone && !o.json {
		return nil, nil
	}
	if !o.tombstone {
		// Unless the topic is compacted, a null value is an ordinary record, which must not be delivered twice.
		details, err := client.Call(p.app.Limit(ctx), c, api.DescribeTopic, api.TopicName{Topic: p.topic.Name()})
		if err != nil || !details.Compacted {
			return nil, err
		}
	}
	// The warning about an open transaction does not apply, because its partitions get the tombstone.
	reader := &consumer{app: p.app, client: c, options: defaultConsumeOptions(), warnedOfTransaction: true}
	return &strayKeys{
		topic: p.topic, only: o.key, reader: reader,
		seed: maphash.MakeSeed(), partitions: map[uint64][]*client.Partition{},
	}, nil
}

// copyTombstone adds a copy of a tombstone to f for each partition, except the usual one, that may have its key.
func (p *producer) copyTombstone(ctx context.Context, f *filler, tombstone *client.Record) error {
	partitions, err := p.strays.mayHave(ctx, tombstone.Key, time.UnixMilli(f.now+1))
	if err != nil {
		return err
	}
	// The line must not count as stored before the tombstone itself is, which may be in a later request.
	f.line--
	defer func() { f.line++ }()
	for _, to := range partitions {
		if to == p.topic.PartitionFor(tombstone.Key) {
			continue
		}
		if err := f.add(tombstone, to, 0); err != nil {
			return err
		}
	}
	return nil
}
