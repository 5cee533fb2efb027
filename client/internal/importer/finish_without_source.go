package importer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

const (
	// maxCheckpointAge is the age from which a checkpoint no longer shows that a copy is nearly complete. The importer
	// cannot tell whether the source has been down since then, or has received records while no import was running.
	maxCheckpointAge = time.Hour
	// probeTimeout is how long a broker may take to accept a connection before it counts as down.
	probeTimeout = 3 * time.Second
)

// WithoutSourceOptions configures [Importer.FinishWithoutSource].
type WithoutSourceOptions struct {
	// AllowReachable finishes even if an address of the source accepts connections.
	AllowReachable bool
	// AllowIncomplete finishes even if records or offsets are known to be missing, or no recent checkpoint exists.
	AllowIncomplete bool
	// AllowExpired finishes even if Zue's retention will then remove records that a group has not read.
	AllowExpired bool
}

// Unverified says what Zue has of an import whose source is lost, and what could not be checked.
type Unverified struct {
	Finished   bool             `json:"finished"` // the topics accept appends now
	Topics     []string         `json:"topics"`   // empty if an earlier call had finished all topics
	Groups     []string         `json:"groups"`   // that have offsets for these topics in Zue
	Copies     []UnverifiedCopy `json:"copies"`   // one for each topic
	NotChecked []string         `json:"not_checked"`
}

// UnverifiedCopy says how far a topic has been copied.
type UnverifiedCopy struct {
	Topic string `json:"topic"`
	// EndOffsets has the first offset of each partition that has not been copied.
	EndOffsets []int64 `json:"end_offsets"`
	// SeenAt is when the import last saw the topic in the source, and Lag is how many of the offsets that the source
	// had then are missing. If that is unknown, SeenAt is zero and Lag is -1.
	SeenAt time.Time `json:"source_seen_at,omitzero"`
	Lag    int64     `json:"lag"`
	// GroupsAt is when the offsets of groups were last read from the source, or zero. SkippedGroups is the number of
	// groups that could not be copied then.
	GroupsAt      time.Time `json:"groups_copied_at,omitzero"`
	SkippedGroups int       `json:"skipped_groups"`
}

// notChecked lists what Finish would have verified or copied.
var notChecked = []string{
	"records from the end offsets on, including those of open transactions: any that the source had are missing",
	"whether the copied records equal the source's: they were not compared",
	"later commits of groups, and whether their consumers had stopped: a group can receive records again",
	"new groups, topics and partitions, and the topics that the import has refused: they are missing",
	"recent changes of topic settings",
	`ACLs, which "import run" does not copy: create them in Zue, including the deny ACLs`,
}

// FinishWithoutSource opens the selected topics for appends as they are, for when the source is lost for good. It does
// not use Options.Source. After an error, it is safe to call it again. If it has got far enough to describe the copies,
// it returns that description even with an error.
func (im *Importer) FinishWithoutSource(ctx context.Context, o WithoutSourceOptions) (*Unverified, error) {
	// With Zue as its own source, the usual code finds the groups and the records that are about to expire.
	self := New(Options{Source: im.opts.ZueKafka, ZueKafka: im.opts.ZueKafka, Timeout: im.opts.Timeout})
	self.opts.Warn = func(string) {}
	s, err := im.snapshotOfCopies(ctx, &self.source)
	if err != nil {
		return nil, err
	}
	if len(s.topics) == 0 {
		return &Unverified{Finished: true}, nil
	}
	checkpoints, err := im.checkpoints(ctx)
	if err != nil {
		return nil, err
	}
	groups, err := im.listGroups(ctx, im.opts.ZueKafka, "Zue's", nil)
	if err != nil {
		return nil, err
	}
	expiring, err := self.expiring(ctx, s, groups)
	if err != nil {
		return nil, fmt.Errorf("check the retention, with Zue's copies as the source: %w", err)
	}
	report, err := im.describeCopies(ctx, s, checkpoints, groups)
	if err != nil {
		return nil, err
	}
	// Report all obstacles at once, so that the user decides with the whole picture.
	err = errors.Join(
		im.checkSourceDown(ctx, s, checkpoints, o),
		im.checkComplete(report, o),
		im.refuseExpiring(expiring, o.AllowExpired, `raise the retention with "zue-client topic alter"`),
	)
	if err != nil {
		return report, err
	}
	keepAll := func(string) bool { return true }
	if err := im.settleProvisional(ctx, s.topics, keepAll); err != nil {
		return report, err
	}
	if err := im.finishTopics(ctx, s); err != nil {
		return report, err
	}
	report.Finished = true
	return report, nil
}

// snapshotOfCopies returns the selected topics that are being imported. Each is paired with itself, as zue describes
// it through Kafka's protocol.
func (im *Importer) snapshotOfCopies(ctx context.Context, zue *source) (*snapshot, error) {
	copies, err := im.zueTopics(ctx)
	if err != nil {
		return nil, err
	}
	_, described, err := zue.topics(ctx)
	if err != nil {
		return nil, err
	}
	s := &snapshot{}
	var partitions []*sourcePartition
	clusters := map[string]bool{}
	for _, d := range described {
		t := &topic{d, copies[d.name]}
		switch {
		case t.zue.Source == "" || !im.opts.Selection.Has(t.name):
		case t.zue.Importing:
			s.topics = append(s.topics, t)
			partitions = append(partitions, t.partitions...)
			cluster, _, _ := strings.Cut(t.zue.Source, "/")
			clusters[cluster] = true
		default:
			s.finished = append(s.finished, t)
		}
	}
	switch {
	case len(s.topics)+len(s.finished) == 0:
		return nil, errors.New("no selected topic is being imported")
	case len(clusters) > 1:
		return nil, fmt.Errorf("the topics are being imported from several clusters (%s): "+
			"select those of the lost one with --topics", strings.Join(slices.Sorted(maps.Keys(clusters)), ", "))
	}
	zue.listOffsets(ctx, partitions)
	return s, s.unavailable()
}

// describeCopies compares the topics in s with their checkpoints.
func (im *Importer) describeCopies(
	ctx context.Context, s *snapshot, checkpoints map[string]checkpoint, groups []group,
) (*Unverified, error) {
	report := &Unverified{Topics: namesOf(s.topics), NotChecked: slices.Clone(notChecked)}
	for _, t := range s.topics {
		c := checkpoints[t.name]
		copied := UnverifiedCopy{Topic: t.name, SeenAt: c.SeenAt, GroupsAt: c.GroupsAt, SkippedGroups: c.SkippedGroups}
		for _, p := range t.partitions {
			copied.EndOffsets = append(copied.EndOffsets, p.highWatermark)
			copied.Lag += max(c.sourceEnds[p.index].At-p.highWatermark, 0)
		}
		if c.SeenAt.IsZero() {
			copied.Lag = -1
		}
		report.Copies = append(report.Copies, copied)
	}
	for _, g := range groups {
		if len(offsetsIn(g.offsets, s.topics)) > 0 {
			report.Groups = append(report.Groups, g.name)
		}
	}
	// The registry stays closed, because it would check new schemas without the source's compatibility levels.
	mode, err := im.registryMode(ctx)
	if mode == api.ModeImport {
		report.NotChecked = append(report.NotChecked, "recently registered schemas, and the registry's settings, "+
			"such as compatibility levels: set them in Zue; then, "+OpenRegistryAdvice)
	}
	return report, err
}

// checkSourceDown returns an error if a known address of the source accepts connections. That test needs no
// credentials.
func (im *Importer) checkSourceDown(
	ctx context.Context, s *snapshot, checkpoints map[string]checkpoint, o WithoutSourceOptions,
) error {
	if o.AllowReachable {
		return nil
	}
	brokers := slices.Clone(im.opts.Brokers)
	for _, t := range s.topics {
		brokers = append(brokers, checkpoints[t.name].Brokers...)
	}
	slices.Sort(brokers)
	brokers = slices.Compact(brokers)
	reachable := make([]bool, len(brokers))
	var probes sync.WaitGroup
	for i, address := range brokers {
		probes.Go(func() {
			dialer := net.Dialer{Timeout: probeTimeout}
			if conn, err := dialer.DialContext(ctx, "tcp", address); err == nil {
				reachable[i] = true
				conn.Close()
			}
		})
	}
	probes.Wait()
	if i := slices.Index(reachable, true); i >= 0 {
		return fmt.Errorf("the source still accepts connections at %s: finish with --from, which loses nothing, "+
			"or add --allow-reachable if the source no longer works", brokers[i])
	}
	return ctx.Err()
}

// checkComplete warns about each copy that may be missing more than the source's last moments. It then returns an
// error, unless o.AllowIncomplete is set.
func (im *Importer) checkComplete(report *Unverified, o WithoutSourceOptions) error {
	incomplete := 0
	for _, c := range report.Copies {
		if reason := c.whyIncomplete(); reason != "" {
			im.warn(fmt.Sprintf("topic %s: %s", c.Topic, reason))
			incomplete++
		}
	}
	if incomplete == 0 || o.AllowIncomplete {
		return nil
	}
	return fmt.Errorf("the import of %s may be incomplete: see above; "+
		"to give up what is missing, add --allow-incomplete", units.Count(incomplete, "topic"))
}

// whyIncomplete returns "" if the import had recently caught up with the topic's records and groups.
func (c *UnverifiedCopy) whyIncomplete() string {
	switch {
	case c.SeenAt.IsZero():
		return "Zue has no record of how far its import was"
	case c.Lag > 0:
		return "the import was behind the source by " + units.Count(c.Lag, "offset")
	case time.Since(c.SeenAt) > maxCheckpointAge:
		return "the import last saw it in the source more than " + units.Duration(maxCheckpointAge) + " ago"
	case time.Since(c.GroupsAt) > maxCheckpointAge:
		return "the offsets of its groups have not been copied in the last " + units.Duration(maxCheckpointAge)
	case c.SkippedGroups > 0:
		return "the import could not copy the offsets of " + units.Count(c.SkippedGroups, "group")
	}
	return ""
}
