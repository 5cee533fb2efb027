package importer

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
)

// Run copies the offsets of groups in case the source is lost before Finish. These copies are provisional: they are
// marked, so that they can be told from the offsets that a consumer or Finish has committed in Zue.

const (
	// provisionalMark precedes the metadata of a provisional offset. Share groups have no metadata, and so no marks.
	provisionalMark = "zue-import-provisional:"
	// groupsTime is how often Run copies the offsets that have changed.
	groupsTime = 10 * time.Second
	// renewalTime is how often Run also commits the unchanged offsets again, so that they do not expire in Zue.
	renewalTime = time.Hour
)

// groupReading holds the source's groups at one time, with their offsets in all topics.
type groupReading struct {
	at     time.Time
	groups []group
	renew  bool // also commit the offsets that have not changed
}

// groupsSchedule records when Run last tried to copy the offsets of groups, and when it last renewed them.
type groupsSchedule struct{ copiedAt, renewedAt time.Time }

// advance records an attempt to copy the offsets, and sets read.renew if that is due. read is nil if the groups could
// not be read.
func (s *groupsSchedule) advance(read *groupReading) {
	s.copiedAt = time.Now()
	if read != nil && time.Since(s.renewedAt) > renewalTime {
		read.renew = true
		s.renewedAt = time.Now()
	}
}

// readGroups returns the source's groups, except for those in skip. It does not wait for open transactions, because an
// older offset is good enough for a provisional copy.
func (im *Importer) readGroups(ctx context.Context, skip []string) (*groupReading, error) {
	at := time.Now()
	groups, err := im.listGroups(ctx, im.opts.Source, "the source's", skip)
	if err != nil {
		return nil, err
	}
	return &groupReading{at: at, groups: groups}, nil
}

// copyProvisionally copies the offsets that the groups have in the topics. It warns about each group that it cannot
// copy, and returns their number by topic.
//
// It never deletes an offset, because a failing source can omit groups from its responses without an error.
func (im *Importer) copyProvisionally(ctx context.Context, read *groupReading, topics []*topic) map[string]int {
	skipped := map[string]int{}
	for _, g := range read.groups {
		g.offsets = limitToCopies(g.offsets, topics)
		err := im.commitProvisionally(ctx, g, read.renew)
		if err == nil || ctx.Err() != nil {
			continue
		}
		im.warn(fmt.Sprintf(`the offsets of group %q are not copied before "import finish": %v`, g.name, err))
		for topic := range g.offsets {
			skipped[topic]++
		}
	}
	return skipped
}

// limitToCopies returns the offsets that are in the topics, each lowered to the end offset of Zue's copy. If the
// source is lost, new records get the offsets from there on, and a group with a higher offset would skip them.
func limitToCopies(offsets kadm.Offsets, topics []*topic) (limited kadm.Offsets) {
	for _, t := range topics {
		for index, o := range offsets[t.name] {
			if int(index) < len(t.zue.Partitions) {
				o.At = min(o.At, int64(t.zue.Partitions[index].LastStableOffset))
				limited.Add(o)
			}
		}
	}
	return limited
}

var errUsedInZue = errors.New("the group has its own offsets in Zue")

// commitProvisionally commits g.offsets in Zue if they have changed, or if renew is set. It refuses to overwrite
// offsets that are not provisional, because the group's consumers may already have moved to Zue.
func (im *Importer) commitProvisionally(ctx context.Context, g group, renew bool) error {
	if len(g.offsets) == 0 {
		return nil
	}
	present, err := im.fetchOffsets(ctx, im.opts.ZueKafka, &g)
	if err != nil {
		return err
	}
	var changes kadm.Offsets
	for _, o := range g.offsets.Sorted() {
		old, exists := present.Lookup(o.Topic, o.Partition)
		ownOffset := exists && !strings.HasPrefix(old.Metadata, provisionalMark)
		if g.shared() {
			ownOffset = exists && old.At >= o.At // without marks, only progress shows that workers use Zue
		} else {
			o.Metadata = provisionalMark + o.Metadata
		}
		unchanged := exists && old.At == o.At && old.Metadata == o.Metadata
		switch {
		case ownOffset && old.At != o.At:
			return errUsedInZue
		case !ownOffset && (renew || !unchanged):
			changes.Add(o)
		}
	}
	g.offsets = changes
	err = im.changeOffsets(ctx, &g, nil)
	if hasMembers(err) {
		return errors.New("the group has members in Zue")
	}
	return err
}

// settleProvisional ends the provisional state of the offsets in the topics. It removes the marks for the groups that
// keep selects, and for those that have also committed in Zue. It deletes the provisional offsets of the other groups.
func (im *Importer) settleProvisional(ctx context.Context, topics []*topic, keep func(group string) bool) error {
	groups, err := im.listGroups(ctx, im.opts.ZueKafka, "Zue's", nil)
	if err != nil {
		return err
	}
	for _, g := range groups {
		all := offsetsIn(g.offsets, topics).Sorted()
		var unmarked kadm.Offsets
		for _, o := range all {
			if original, marked := strings.CutPrefix(o.Metadata, provisionalMark); marked {
				o.Metadata = original
				unmarked.Add(o)
			}
		}
		if keep(g.name) || len(unmarked.Sorted()) < len(all) {
			err = im.changeOffsets(ctx, &group{name: g.name, offsets: unmarked}, nil)
		} else {
			err = im.changeOffsets(ctx, &group{name: g.name}, unmarked.TopicsSet())
		}
		if err != nil && !hasMembers(err) { // members replace the marks with their next commits
			return fmt.Errorf("change the offsets of Zue's group %q: %w", g.name, err)
		}
	}
	return nil
}

// offsetsIn returns the offsets that are in the topics.
func offsetsIn(offsets kadm.Offsets, topics []*topic) kadm.Offsets {
	selected := kadm.Offsets{}
	for _, t := range topics {
		if len(offsets[t.name]) > 0 {
			selected[t.name] = offsets[t.name]
		}
	}
	return selected
}
