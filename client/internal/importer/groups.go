package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// group is a consumer group or share group of the source cluster, with its offsets in the imported topics.
type group struct {
	name    string
	kind    string // Kafka's type, such as "classic"; "" before Kafka 3.8
	running bool   // it may have members
	offsets kadm.Offsets
}

func (g *group) shared() bool { return g.kind == "share" }

// groups returns the source's groups that have offsets in the topics of s, sorted by name. It omits the groups in skip.
func (im *Importer) groups(ctx context.Context, s *snapshot, skip []string) (groups []group, err error) {
	limited, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	listed, err := kadm.NewClient(im.opts.Source).ListGroups(limited)
	if err := cmp.Or(err, im.source.checkCoordinators(limited)); err != nil {
		return nil, fmt.Errorf("list the source's groups: %w", err)
	}
	partitions := map[string]int32{}
	for _, t := range s.topics {
		partitions[t.name] = int32(len(t.partitions))
	}
	for _, l := range listed.Sorted() {
		if slices.Contains(skip, l.Group) {
			continue
		}
		g := group{name: l.Group, kind: l.GroupType, running: l.State != "Empty" && l.State != "Dead"}
		if g.offsets, err = im.fetchOffsets(ctx, im.opts.Source, &g); err != nil {
			return nil, fmt.Errorf("fetch the offsets of the source's group %q: %w", g.name, err)
		}
		if g.running && l.ProtocolType == "consumer" && len(g.offsets.Sorted()) == 0 {
			im.warn(fmt.Sprintf("group %q has members in the source, but no committed offsets: in Zue, "+
				"it starts where auto.offset.reset says", g.name))
		}
		g.offsets.KeepFunc(func(o kadm.Offset) bool { return o.Partition < partitions[o.Topic] })
		if len(g.offsets.Sorted()) > 0 {
			groups = append(groups, g)
		}
	}
	return groups, nil
}

// fetchOffsets returns the offsets of a group in a cluster. They have no leader epochs, which mean nothing in another
// cluster.
func (im *Importer) fetchOffsets(ctx context.Context, cluster *kgo.Client, g *group) (offsets kadm.Offsets, err error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	const noLeaderEpoch = -1
	if g.shared() {
		all, failed := kadm.NewClient(cluster).DescribeShareGroupOffsets(ctx, g.name)
		response := all[g.name]
		for _, o := range response.Offsets.Sorted() {
			offsets.AddOffset(o.Topic, o.Partition, o.StartOffset, noLeaderEpoch)
		}
		err = cmp.Or(failed, response.Err, response.Offsets.Error())
	} else {
		responses, failed := kadm.NewClient(cluster).FetchOffsets(kadm.RequireStable(ctx), g.name)
		for _, o := range responses.Sorted() {
			o.LeaderEpoch = noLeaderEpoch
			offsets.Add(o.Offset)
		}
		err = cmp.Or(failed, responses.Error())
	}
	offsets.KeepFunc(func(o kadm.Offset) bool { return o.At >= 0 })
	if errors.Is(err, kerr.GroupIDNotFound) {
		return nil, nil
	}
	return offsets, err
}

// checkStopped returns an error for each group whose offsets can still change: it has members, and records that it has
// not committed.
func (im *Importer) checkStopped(ctx context.Context, s *snapshot, groups []group) error {
	var errs []error
	pairs := s.copiedPartitions()
	for _, g := range groups {
		for _, p := range pairs {
			if !g.running || g.offsets[p.topic.name] == nil {
				continue
			}
			o, _ := g.offsets.Lookup(p.topic.name, p.index)
			// Look in Zue's copy of the partition for a record at or after the group's committed offset.
			unread, err := im.readZue(ctx, p, max(o.At, p.zueStart), p.zueEnd).peek()
			if err != nil {
				return err
			}
			if unread != nil {
				errs = append(errs, fmt.Errorf("group %q has members in the source, "+
					"and has not committed offset %d of %s: "+
					"stop them, or add --allow-members", g.name, unread.Offset, p))
				break
			}
		}
	}
	return errors.Join(errs...)
}

// commit copies a group's offsets for the imported topics to Zue, replacing any that it has there. topics must be
// sorted.
func (im *Importer) commit(ctx context.Context, g *group, topics []string) error {
	present, err := im.fetchOffsets(ctx, im.opts.ZueKafka, g)
	present.KeepFunc(func(o kadm.Offset) bool {
		_, imported := slices.BinarySearch(topics, o.Topic)
		return imported
	})
	if err == nil && !slices.Equal(present.Sorted(), g.offsets.Sorted()) {
		err = im.replaceOffsets(ctx, g, present.TopicsSet())
	}
	switch {
	case errors.Is(err, kerr.UnknownMemberID), errors.Is(err, kerr.NonEmptyGroup),
		errors.Is(err, kerr.GroupSubscribedToTopic):
		return fmt.Errorf("group %q has members in Zue: stop them, or keep their offsets with --skip-group %q",
			g.name, g.name)
	case err != nil:
		return fmt.Errorf("commit the offsets of group %q (use --skip-group to leave it out): %w", g.name, err)
	}
	return nil
}

// replaceOffsets deletes the group's committed offsets for oldPartitions in Zue, and then commits g.offsets there.
func (im *Importer) replaceOffsets(ctx context.Context, g *group, oldPartitions kadm.TopicsSet) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	zue := kadm.NewClient(im.opts.ZueKafka)
	if len(oldPartitions) > 0 {
		if err := deleteOffsets(ctx, zue, g, oldPartitions); err != nil {
			return err
		}
	}
	if !g.shared() {
		return zue.CommitAllOffsets(ctx, g.name, g.offsets)
	}
	responses, err := zue.AlterShareGroupOffsets(ctx, g.name, g.offsets)
	for _, o := range g.offsets.Sorted() {
		refused, _ := responses.Lookup(o.Topic, o.Partition)
		err = cmp.Or(err, refused)
	}
	return err
}

func deleteOffsets(ctx context.Context, zue *kadm.Client, g *group, partitions kadm.TopicsSet) error {
	if g.shared() {
		responses, err := zue.DeleteShareGroupOffsets(ctx, g.name, partitions.Topics()...)
		return cmp.Or(err, responses.Error())
	}
	responses, err := zue.DeleteOffsets(ctx, g.name, partitions)
	return cmp.Or(err, responses.Error())
}
