package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// allSuffix ends the source of a topic that was imported without a selection. It tells Finish to include new topics.
const allSuffix = "/all"

// topic is a selected topic on both sides.
type topic struct {
	*sourceTopic
	zue api.Topic // without partitions if Zue lacks it
}

func (t *topic) begun() bool { return len(t.zue.Partitions) > 0 }

// partition is a partition on both sides.
type partition struct {
	*sourcePartition
	number           uint32 // in Zue
	zueStart, zueEnd int64
	compacted        bool
}

// next returns the offset from which on the source may have records that Zue lacks.
func (p *partition) next() int64 { return max(p.start, p.zueEnd) }

// survey is the state of both sides.
type survey struct {
	topics    []*topic    // the selected ones that are being imported, or can be; by name
	finished  []*topic    // the selected ones whose import is finished; without offsets
	others    []string    // the topics of the source that are not selected
	conflicts []*conflict // why selected topics cannot be imported
}

// conflict is an error that concerns one topic, and that only the user can resolve.
type conflict struct{ topic, reason string }

func (c *conflict) Error() string { return fmt.Sprintf("topic %s: %s", c.topic, c.reason) }

// restart returns the conflict for a topic whose copy is useless.
func restart(topic, format string, args ...any) *conflict {
	return &conflict{topic, fmt.Sprintf(format, args...) + fmt.Sprintf(`: remove its copy with "import abort --topics %s"`, topic)}
}

// zueTopics returns the topics of Zue, with all changes that were acknowledged before.
func (im *Importer) zueTopics(ctx context.Context) (map[string]api.Topic, error) {
	ctx, cancel := context.WithTimeout(ctx, im.o.Timeout)
	defer cancel()
	return ZueTopics(ctx, im.o.Zue)
}

// ZueTopics describes all topics of Zue, with all changes that were acknowledged before the call.
func ZueTopics(ctx context.Context, zue *client.Client) (map[string]api.Topic, error) {
	_, err := zue.ReadIndex(ctx)
	if refusedWith(err, wire.CodeForbidden) {
		return nil, fmt.Errorf("an import needs an administrator: %w", err)
	}
	if err != nil {
		return nil, err
	}
	topics := map[string]api.Topic{}
	for t, err := range zue.DescribeTopics(ctx) {
		if err != nil {
			return nil, err
		}
		topics[t.Name] = t
	}
	return topics, nil
}

// survey looks at both sides. Zue comes first, so that even with a second importer, no copy is longer than its original.
func (im *Importer) survey(ctx context.Context) (*survey, error) {
	copies, err := im.zueTopics(ctx)
	if err != nil {
		return nil, err
	}
	cluster, originals, err := im.source.topics(ctx)
	if err != nil {
		return nil, err
	}
	s := &survey{}
	var partitions []*sourcePartition
	for _, original := range originals {
		t := &topic{original, copies[original.name]}
		delete(copies, t.name)
		switch problem := cmp.Or(t.conflict(cluster), im.stoppedAt(t.name)); {
		case !im.o.Selection.Has(t.name), im.begunOnly && !strings.HasPrefix(t.zue.Source, cluster):
			s.others = append(s.others, t.name)
		case strings.HasPrefix(t.zue.Source, cluster) && !t.zue.Importing:
			s.finished = append(s.finished, t)
		case problem != nil:
			s.conflicts = append(s.conflicts, problem)
		default:
			s.topics, partitions = append(s.topics, t), append(partitions, t.partitions...)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(copies)) {
		if t := copies[name]; t.Importing && strings.HasPrefix(t.Source, cluster) && im.o.Selection.Has(name) {
			s.conflicts = append(s.conflicts, restart(name, "the source has deleted it, or hides it from this user"))
		}
	}
	im.source.listOffsets(ctx, partitions)
	return s, nil
}

// conflict returns why Zue's topic cannot be the copy of the source's topic, or nil.
func (t *topic) conflict(cluster string) *conflict {
	switch {
	case !t.begun():
		return nil
	case t.name == "default":
		return &conflict{t.name, "Zue always has a topic with this name: leave it out with --exclude"}
	case !t.zue.Importing:
		return &conflict{t.name, "Zue has another topic with this name: leave it out with --exclude, or delete Zue's topic"}
	case !strings.HasPrefix(t.zue.Source, cluster):
		return restart(t.name, "it is being imported from another cluster")
	case strings.TrimSuffix(t.zue.Source, allSuffix) != t.identity:
		return restart(t.name, "the source has deleted it, and created it again")
	case len(t.zue.Partitions) > len(t.partitions):
		return restart(t.name, "it has more partitions in Zue than in the source")
	}
	return nil
}

// compacted reports whether Zue compacts the copy.
func (t *topic) compacted() bool {
	return slices.ContainsFunc(t.zue.Settings, func(s api.Setting) bool {
		return s.Name == "cleanup.policy" && strings.Contains(s.Value, "compact")
	})
}

// pairs returns the partitions of the topic that Zue has.
func (t *topic) pairs() (pairs []*partition) {
	compacted := t.compacted()
	for i, p := range t.zue.Partitions {
		pairs = append(pairs, &partition{t.partitions[i], p.Number, int64(p.First), int64(p.End), compacted})
	}
	return pairs
}

// pairs returns the partitions of all topics that Zue has.
func (s *survey) pairs() (pairs []*partition) {
	for _, t := range s.topics {
		pairs = append(pairs, t.pairs()...)
	}
	return pairs
}

// unavailable returns an error if the source has not told the offsets of all partitions.
func (s *survey) unavailable() error {
	for _, t := range s.topics {
		for _, p := range t.partitions {
			if p.err != nil {
				return fmt.Errorf("list the offsets of the source's %s: %w", p, p.err)
			}
		}
	}
	return nil
}

// setAside moves the topic of a conflict to the conflicts. It returns other errors.
func (s *survey) setAside(err error) error {
	c, ok := errors.AsType[*conflict](err)
	if !ok {
		return err
	}
	if i := slices.IndexFunc(s.topics, func(t *topic) bool { return t.name == c.topic }); i >= 0 {
		s.topics, s.conflicts = slices.Delete(s.topics, i, i+1), append(s.conflicts, c)
	}
	return nil
}

// reportConflicts warns of each conflict, and returns an error if there is one.
func (im *Importer) reportConflicts(s *survey) error {
	im.refused.Store(int64(len(s.conflicts)))
	for _, c := range s.conflicts {
		im.warn(c.Error())
	}
	if len(s.conflicts) == 0 {
		return nil
	}
	return fmt.Errorf("cannot import %s: see above", units.Count(len(s.conflicts), "topic"))
}

// stop makes later surveys set a topic aside, and returns the conflict.
func (im *Importer) stop(c *conflict) error {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.stopped[c.topic] = c
	return c
}

// stoppedAt returns the conflict that has stopped a topic, or nil.
func (im *Importer) stoppedAt(topic string) *conflict {
	im.mu.Lock()
	defer im.mu.Unlock()
	return im.stopped[topic]
}

// checkSelection returns an error if a selection matches no topic, which is mostly a mistake.
func (im *Importer) checkSelection(s *survey) error {
	if im.o.Selection == (Selection{}) || len(s.topics)+len(s.finished)+len(s.conflicts) > 0 {
		return nil
	}
	return errors.New("no topic of the source is selected: --topics is a regular expression for whole names, such as 'orders|pay.*'")
}

// CheckClusters returns an error if the source is Zue itself.
func (im *Importer) CheckClusters(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, im.o.Timeout)
	defer cancel()
	source, err := kadm.NewClient(im.o.Source).BrokerMetadata(ctx)
	if err != nil {
		return fmt.Errorf("describe the source: %w", err)
	}
	zue, err := kadm.NewClient(im.o.ZueKafka).BrokerMetadata(ctx)
	if err == nil && zue.Cluster == source.Cluster {
		return errors.New("--from is the same cluster as --nodes: --from needs Kafka's address, and --nodes that of Zue")
	}
	return err
}

func namesOf(topics []*topic) (names []string) {
	for _, t := range topics {
		names = append(names, t.name)
	}
	return names
}
