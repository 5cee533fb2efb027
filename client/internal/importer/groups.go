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
	name         string
	kind         string // Kafka's type, such as "classic"; "" before Kafka 3.8
	protocolType string // such as "consumer" or "connect"
	running      bool   // it may have members
	offsets      kadm.Offsets
}

func (g *group) shared() bool { return g.kind == "share" }

// noLeaderEpoch is the leader epoch of each offset that the importer commits.
const noLeaderEpoch = -1

// groups returns the source's groups that have offsets in the topics of s, sorted by name. It omits the groups in skip.
func (im *Importer) groups(ctx context.Context, s *snapshot, skip []string) (groups []group, err error) {
	listed, err := im.listGroups(kadm.RequireStable(ctx), im.opts.Source, "the source's", skip)
	if err != nil {
		return nil, err
	}
	partitions := map[string]int32{}
	for _, t := range s.topics {
		partitions[t.name] = int32(len(t.partitions))
	}
	for _, g := range listed {
		if g.running && g.protocolType == "consumer" && len(g.offsets.Sorted()) == 0 {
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

// listGroups returns the groups of a cluster with all their offsets, sorted by name. It omits the groups in skip.
// whose names the cluster in errors.
func (im *Importer) listGroups(
	ctx context.Context, cluster *kgo.Client, whose string, skip []string,
) (groups []group, err error) {
	limited, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	listed, err := kadm.NewClient(cluster).ListGroups(limited)
	if err := cmp.Or(err, checkCoordinators(limited, cluster)); err != nil {
		return nil, fmt.Errorf("list %s groups: %w", whose, err)
	}
	for _, l := range listed.Sorted() {
		if l.Group == checkpointGroup || slices.Contains(skip, l.Group) {
			continue
		}
		g := group{name: l.Group, kind: l.GroupType, protocolType: l.ProtocolType}
		g.running = l.State != "Empty" && l.State != "Dead"
		if g.offsets, err = im.fetchOffsets(ctx, cluster, &g); err != nil {
			return nil, fmt.Errorf("fetch the offsets of %s group %q: %w", whose, g.name, err)
		}
		groups = append(groups, g)
	}
	return groups, nil
}

// fetchOffsets returns the offsets of a group in a cluster. They have no leader epochs, which mean nothing in another
// cluster.
func (im *Importer) fetchOffsets(ctx context.Context, cluster *kgo.Client, g *group) (offsets kadm.Offsets, err error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	if g.shared() {
		all, failed := kadm.NewClient(cluster).DescribeShareGroupOffsets(ctx, g.name)
		response := all[g.name]
		for _, o := range response.Offsets.Sorted() {
			offsets.AddOffset(o.Topic, o.Partition, o.StartOffset, noLeaderEpoch)
		}
		err = cmp.Or(failed, response.Err, response.Offsets.Error())
	} else {
		responses, failed := kadm.NewClient(cluster).FetchOffsets(ctx, g.name)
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
	present, err := im.fetchOffsets(kadm.RequireStable(ctx), im.opts.ZueKafka, g)
	present.KeepFunc(func(o kadm.Offset) bool {
		_, imported := slices.BinarySearch(topics, o.Topic)
		return imported
	})
	if err == nil && !slices.Equal(present.Sorted(), g.offsets.Sorted()) {
		// Delete only what is not overwritten, so that an interruption cannot leave the group without offsets.
		present.DeleteFunc(func(o kadm.Offset) bool {
			_, overwritten := g.offsets.Lookup(o.Topic, o.Partition)
			return overwritten
		})
		err = im.changeOffsets(ctx, g, present.TopicsSet())
	}
	switch {
	case hasMembers(err):
		return fmt.Errorf("group %q has members in Zue: stop them, or keep their offsets with --skip-group %q",
			g.name, g.name)
	case err != nil:
		return fmt.Errorf("commit the offsets of group %q (use --skip-group to leave it out): %w", g.name, err)
	}
	return nil
}

// hasMembers reports whether Zue has refused to change a group's offsets because the group has members.
func hasMembers(err error) bool {
	return errors.Is(err, kerr.UnknownMemberID) ||
		errors.Is(err, kerr.NonEmptyGroup) ||
		errors.Is(err, kerr.GroupSubscribedToTopic)
}

// changeOffsets deletes the group's committed offsets for oldPartitions in Zue, and then commits g.offsets there.
// Either may be empty.
func (im *Importer) changeOffsets(ctx context.Context, g *group, oldPartitions kadm.TopicsSet) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	zue := kadm.NewClient(im.opts.ZueKafka)
	if len(oldPartitions) > 0 {
		if err := deleteOffsets(ctx, zue, g, oldPartitions); err != nil {
			return err
		}
	}
	if len(g.offsets) == 0 {
		return nil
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
