package importer

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
)

// checkpointGroup is the group in Zue whose committed offsets hold the checkpoints. As committed offsets, they are
// replicated and backed up with the records, and never apply to a later topic of the same name.
const checkpointGroup = "zue-import-checkpoint"

// checkpoint is what the importer last saw of a topic in the source. Only [Importer.FinishWithoutSource] depends on
// it. The exported fields are stored as the metadata of the offset for partition 0.
type checkpoint struct {
	Brokers       []string  `json:"brokers"`
	SeenAt        time.Time `json:"seen_at"`                 // when the source had sourceEnds
	GroupsAt      time.Time `json:"groups_at,omitzero"`      // when the copied offsets of groups were read
	SkippedGroups int       `json:"skipped_groups,omitzero"` // how many groups could not be copied then

	sourceEnds map[int32]kadm.Offset // by partition index
}

// checkpoints returns the checkpoints that Zue has, by topic.
func (im *Importer) checkpoints(ctx context.Context) (map[string]checkpoint, error) {
	offsets, err := im.fetchOffsets(ctx, im.opts.ZueKafka, &group{name: checkpointGroup})
	if err != nil {
		return nil, fmt.Errorf("fetch the offsets of group %q: %w", checkpointGroup, err)
	}
	all := map[string]checkpoint{}
	for topic, ends := range offsets {
		c := checkpoint{sourceEnds: ends}
		if json.Unmarshal([]byte(ends[0].Metadata), &c) == nil {
			all[topic] = c
		}
	}
	return all, nil
}

// saveCheckpoint copies the offsets of groups, unless read is nil, and then records the source's end offsets in s.
func (im *Importer) saveCheckpoint(ctx context.Context, s *snapshot, read *groupReading) error {
	// The snapshot is as old as the round, so another command may have finished or aborted some of its topics.
	copies, err := im.zueTopics(ctx)
	if err != nil {
		return err
	}
	var topics []*topic
	for _, t := range s.topics {
		now := &topic{t.sourceTopic, copies[t.name]}
		if now.zue.Importing && now.zueID() == t.zueID() {
			topics = append(topics, now)
		}
	}
	previous, err := im.checkpoints(ctx)
	if err != nil {
		return err
	}
	var skipped map[string]int
	if read != nil {
		skipped = im.copyProvisionally(ctx, read, topics)
	}
	const maxBrokers = 5 // so that the checkpoint fits into an offset's metadata
	var offsets kadm.Offsets
	for _, t := range topics {
		if t.unavailable() != nil {
			continue // the previous checkpoint remains true
		}
		c := previous[t.name]
		c.Brokers = im.opts.Brokers[:min(len(im.opts.Brokers), maxBrokers)]
		c.SeenAt = s.takenAt
		if read != nil {
			c.GroupsAt = read.at
			c.SkippedGroups = skipped[t.name]
		}
		metadata, _ := json.Marshal(c) // cannot fail for these types
		for _, p := range t.partitions {
			o := kadm.Offset{Topic: t.name, Partition: p.index, At: p.highWatermark, LeaderEpoch: noLeaderEpoch}
			if p.index == 0 {
				o.Metadata = string(metadata)
			}
			offsets.Add(o)
		}
	}
	return im.changeOffsets(ctx, &group{name: checkpointGroup, offsets: offsets}, nil)
}

// deleteCheckpoints deletes the checkpoints of finished topics. A failure is only a warning, because the import is
// complete, and the checkpoints expire like any committed offsets.
func (im *Importer) deleteCheckpoints(ctx context.Context, topics []*topic) {
	g := &group{name: checkpointGroup}
	offsets, err := im.fetchOffsets(ctx, im.opts.ZueKafka, g)
	if err == nil {
		err = im.changeOffsets(ctx, g, offsetsIn(offsets, topics).TopicsSet())
	}
	if err != nil {
		im.warn(fmt.Sprintf("group %q, which is no longer needed, remains until it expires: %v", checkpointGroup, err))
	}
}
