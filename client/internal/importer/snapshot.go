package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// allSuffix marks topics that were imported without a topic filter. Zue stores where each imported topic came from, in
// that case as "<cluster id>/<topic id>/all". Finish then also imports topics that were created in the source later.
const allSuffix = "/all"

// topic pairs a topic of the source cluster with the topic of the same name in Zue.
type topic struct {
	*sourceTopic
	zue api.Topic // has no partitions if the topic does not exist in Zue
}

// existsInZue reports whether a topic with this name already exists in Zue.
func (t *topic) existsInZue() bool { return len(t.zue.Partitions) > 0 }

// importedFrom reports whether a topic in Zue was imported from the given Kafka cluster. Its Source is then
// "<cluster id>/<topic id>", and clusterPrefix is "<cluster id>/".
func importedFrom(t api.Topic, clusterPrefix string) bool {
	return strings.HasPrefix(t.Source, clusterPrefix)
}

// importedWithoutFilter reports whether Zue's copy was created by an import of all topics, rather than selected ones.
func (t *topic) importedWithoutFilter() bool { return strings.HasSuffix(t.zue.Source, allSuffix) }

// partition pairs a partition of the source cluster with its copy in Zue.
type partition struct {
	*sourcePartition
	zueID            uint32 // the copy's cluster-wide partition number
	zueStart, zueEnd int64  // the copy's log start offset and end offset
	compacted        bool
}

// fetchOffset returns the next offset to fetch from the source.
func (p *partition) fetchOffset() int64 { return max(p.logStart, p.zueEnd) }

// snapshot holds the topics and offsets of the source cluster and of Zue, grouped by the state of their import.
type snapshot struct {
	takenAt    time.Time
	topics     []*topic    // selected topics that are being imported, or can be; sorted by name
	finished   []*topic    // selected topics whose import is finished; without the source's offsets
	unselected []string    // the topics of the source that are not selected
	foreign    []string    // the topics in Zue that do not come from the source, sorted
	conflicts  []*conflict // why selected topics cannot be imported
}

// conflict is an error that prevents the import of one topic, and that only the user can resolve.
type conflict struct{ topic, reason string }

func (c *conflict) Error() string { return fmt.Sprintf("topic %s: %s", c.topic, c.reason) }

// unusableCopy returns an error that explains why Zue's copy of a topic cannot be continued, and how to remove it.
func unusableCopy(topic, format string, args ...any) *conflict {
	advice := fmt.Sprintf(`: remove its copy with "import abort --topics %s"`, topic)
	return &conflict{topic, fmt.Sprintf(format, args...) + advice}
}

// zueTopics returns an up-to-date description of all topics in Zue, by name, within Options.Timeout.
func (im *Importer) zueTopics(ctx context.Context) (map[string]api.Topic, error) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	return ZueTopics(ctx, im.opts.Zue)
}

// ZueTopics describes all topics of Zue, with all changes that were acknowledged before the call.
func ZueTopics(ctx context.Context, zue *client.Client) (map[string]api.Topic, error) {
	// Asking for an end offset makes a follower catch up with the leader. The offset itself is not needed.
	_, err := zue.EndOffset(ctx)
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

// takeSnapshot requests the topics and offsets of both clusters. It asks Zue first, so that no copy appears longer than
// its source partition even if a second importer is running.
func (im *Importer) takeSnapshot(ctx context.Context) (*snapshot, error) {
	copies, err := im.zueTopics(ctx)
	if err != nil {
		return nil, err
	}
	cluster, originals, err := im.source.topics(ctx)
	if err != nil {
		return nil, err
	}
	s := &snapshot{takenAt: time.Now(), foreign: foreignTopics(copies, cluster)}
	var partitions []*sourcePartition
	for _, original := range originals {
		t := &topic{original, copies[original.name]}
		delete(copies, t.name)
		begun := importedFrom(t.zue, cluster)
		problem := cmp.Or(t.conflict(cluster), im.suspensionReason(t.name))
		switch {
		case !im.opts.Selection.Has(t.name), im.begunOnly && !begun:
			s.unselected = append(s.unselected, t.name)
		case begun && !t.zue.Importing:
			s.finished = append(s.finished, t)
		case problem != nil:
			s.conflicts = append(s.conflicts, problem)
		default:
			s.topics = append(s.topics, t)
			partitions = append(partitions, t.partitions...)
		}
	}
	// The remaining topics exist only in Zue.
	for _, name := range slices.Sorted(maps.Keys(copies)) {
		if t := copies[name]; t.Importing && importedFrom(t, cluster) && im.opts.Selection.Has(name) {
			s.conflicts = append(s.conflicts, unusableCopy(name, "the source has deleted it, "+
				"or hides it from this user"))
		}
	}
	im.source.listOffsets(ctx, partitions)
	return s, nil
}

// conflict returns the reason why a topic of the given Kafka cluster cannot be imported into Zue's topic of the same
// name, or nil if it can.
func (t *topic) conflict(cluster string) *conflict {
	copiedIdentity := strings.TrimSuffix(t.zue.Source, allSuffix) // "<cluster id>/<topic id>" when the import began
	switch {
	case !t.existsInZue():
		return nil
	case t.name == "default":
		return &conflict{t.name, "Zue always has a topic with this name: leave it out with --exclude"}
	case !t.zue.Importing:
		return &conflict{
			t.name,
			"Zue has another topic with this name: leave it out with --exclude, or delete Zue's topic",
		}
	case !importedFrom(t.zue, cluster):
		return unusableCopy(t.name, "it is being imported from another cluster")
	case copiedIdentity != t.identity:
		return unusableCopy(t.name, "the source has deleted it, and created it again")
	case len(t.zue.Partitions) > len(t.partitions):
		return unusableCopy(t.name, "it has more partitions in Zue than in the source")
	}
	return nil
}

// compacted reports whether Zue compacts the copy.
func (t *topic) compacted() bool {
	return slices.ContainsFunc(t.zue.Settings, func(s api.Setting) bool {
		return s.Name == "cleanup.policy" && strings.Contains(s.Value, "compact")
	})
}

// copiedPartitions returns each partition of the topic that exists in Zue, paired with its source partition.
func (t *topic) copiedPartitions() (pairs []*partition) {
	compacted := t.compacted()
	for i, p := range t.zue.Partitions {
		pairs = append(pairs, &partition{
			sourcePartition: t.partitions[i],
			zueID:           p.Number,
			zueStart:        int64(p.LogStartOffset),
			zueEnd:          int64(p.LastStableOffset),
			compacted:       compacted,
		})
	}
	return pairs
}

// copiedPartitions returns each partition of s.topics that exists in Zue, paired with its source partition.
func (s *snapshot) copiedPartitions() (pairs []*partition) {
	for _, t := range s.topics {
		pairs = append(pairs, t.copiedPartitions()...)
	}
	return pairs
}

// unavailable returns an error if the offsets of any source partition could not be listed.
func (s *snapshot) unavailable() error {
	for _, t := range s.topics {
		if err := t.unavailable(); err != nil {
			return err
		}
	}
	return nil
}

// unavailable returns an error if the offsets of any of the topic's partitions could not be listed.
func (t *sourceTopic) unavailable() error {
	for _, p := range t.partitions {
		if p.err != nil {
			return fmt.Errorf("list the offsets of the source's %s: %w", p, p.err)
		}
	}
	return nil
}

// skipTopic excludes a topic that cannot be imported, and records the reason, if err is a *conflict. It returns any
// other error unchanged.
func (s *snapshot) skipTopic(err error) error {
	c, ok := errors.AsType[*conflict](err)
	if !ok {
		return err
	}
	if i := slices.IndexFunc(s.topics, func(t *topic) bool { return t.name == c.topic }); i >= 0 {
		s.topics = slices.Delete(s.topics, i, i+1)
		s.conflicts = append(s.conflicts, c)
	}
	return nil
}

// reportConflicts warns about each topic that cannot be imported, and returns an error if there are any.
func (im *Importer) reportConflicts(s *snapshot) error {
	im.refused.Store(int64(len(s.conflicts)))
	for _, c := range s.conflicts {
		im.warn(c.Error())
	}
	if len(s.conflicts) == 0 {
		return nil
	}
	return fmt.Errorf("cannot import %s: see above", units.Count(len(s.conflicts), "topic"))
}

// suspendTopic suspends the import of c's topic until Run retries it, about once a minute. It returns c.
func (im *Importer) suspendTopic(c *conflict) error {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.suspended[c.topic] = c
	return c
}

// suspensionReason returns the reason why the import of a topic is suspended, or nil if it is not.
func (im *Importer) suspensionReason(topic string) *conflict {
	im.mu.Lock()
	defer im.mu.Unlock()
	return im.suspended[topic]
}

// checkSelection returns an error if the user has given a topic filter that matches no topic, which is usually a
// mistake.
func (im *Importer) checkSelection(s *snapshot) error {
	if im.opts.Selection == (Selection{}) || len(s.topics)+len(s.finished)+len(s.conflicts) > 0 {
		return nil
	}
	return errors.New("no topic of the source is selected: " +
		"--topics is a regular expression for whole names, such as 'orders|pay.*'")
}

// CheckClusters returns an error if the source is Zue itself.
func (im *Importer) CheckClusters(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	source, err := kadm.NewClient(im.opts.Source).BrokerMetadata(ctx)
	if err != nil {
		return fmt.Errorf("describe the source: %w", err)
	}
	zue, err := kadm.NewClient(im.opts.ZueKafka).BrokerMetadata(ctx)
	if err == nil && zue.Cluster == source.Cluster {
		return errors.New("--from is the same cluster as --nodes: " +
			"--from needs Kafka's address, and --nodes that of Zue")
	}
	return err
}

func namesOf(topics []*topic) (names []string) {
	for _, t := range topics {
		names = append(names, t.name)
	}
	return names
}
