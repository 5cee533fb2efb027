package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// Plan says what an import would do.
type Plan struct {
	Topics   []PlannedTopic `json:"topics"`
	Finished []string       `json:"finished"` // topics that an earlier import has finished
	Groups   []string       `json:"groups"`   // whose offsets would be copied
	ACLs     int            `json:"acls"`     // that would be copied
	// Refused has a message for each topic or schema that cannot be imported. Left has one for everything else that
	// would not be copied, such as unsupported settings and ACLs.
	Refused []string `json:"refused"`
	Left    []string `json:"left_behind"`

	Schemas *PlannedSchemas `json:"schemas,omitempty"` // nil without a registry
}

// PlannedSchemas counts what the source's schema registry has.
type PlannedSchemas struct {
	Subjects int `json:"subjects"`
	Versions int `json:"versions"`
	Missing  int `json:"missing"` // the versions that remain to be copied
}

// PlannedTopic is a topic that would be copied.
type PlannedTopic struct {
	Name       string `json:"name"`
	Partitions int    `json:"partitions"`
	// Offsets is the sum of end offset minus log start offset over the source's partitions, so it includes gaps. Lag is
	// the number of those offsets that remain to be copied.
	Offsets int64 `json:"offsets"`
	Lag     int64 `json:"lag"`
	// Bytes is the size of one replica on the source's disks, or -1 if the source does not tell.
	Bytes int64 `json:"bytes"`
}

// Plan returns what [Importer.Run] and [Importer.Finish] would copy now. It changes nothing.
func (im *Importer) Plan(ctx context.Context) (*Plan, error) {
	s, err := im.takeSnapshot(ctx)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.unavailable(), im.checkSelection(s)); err != nil {
		return nil, err
	}
	plan := &Plan{Finished: namesOf(s.finished)}
	if err := im.planTopics(ctx, s, plan); err != nil {
		return nil, err
	}
	for _, c := range s.conflicts {
		plan.Refused = append(plan.Refused, c.Error())
	}
	if err := im.planSchemas(ctx, s, plan); err != nil {
		return nil, err
	}
	groups, err := im.groups(ctx, s, nil)
	if err != nil {
		return nil, err
	}
	for _, g := range groups {
		plan.Groups = append(plan.Groups, g.name)
		if note := groupNotes[g.kind]; note != "" {
			plan.Left = append(plan.Left, fmt.Sprintf("group %q: %s", g.name, note))
		}
	}
	expiring, err := im.expiring(ctx, s, groups)
	if err != nil {
		return nil, err
	}
	acls, err := im.acls(ctx, s)
	plan.ACLs = len(acls.denies) + len(acls.allows)
	plan.Left = slices.Concat(plan.Left, expiring, acls.skipped, im.usersAndQuotas(ctx), neverCopied)
	return plan, err
}

// groupNotes maps a Kafka group type to the plan's note on what is not copied for groups of that type.
var groupNotes = map[string]string{
	"share": "its settings, and its acknowledgements after the first unfinished record: " +
		"those records are delivered again",
	"streams": "its protocol: start its application with group.protocol=classic",
}

// neverCopied lists what no import copies. Every plan includes these notes.
var neverCopied = []string{
	"passwords, certificates, delegation tokens and super.users: add the users to Zue",
	"settings of brokers and of groups, and the placement of replicas",
	"ids of producers, and transactional ids: restart the producers, which get new ones",
}

// planTopics adds the topics that Zue would accept to the import plan, with a note in plan.Left for each setting that
// Zue cannot honor. It moves the topics that Zue would refuse to s.conflicts.
func (im *Importer) planTopics(ctx context.Context, s *snapshot, plan *Plan) error {
	settings, err := im.settingsOf(ctx, s.topics)
	if err != nil {
		return err
	}
	sizes := im.sizes(ctx)
	for _, t := range slices.Clone(s.topics) {
		wanted := settings[t.name]
		if !t.existsInZue() {
			trial := wanted.accepted
			if target, isSchedule := strings.CutSuffix(t.name, api.ScheduleSuffix); isSchedule {
				if slices.ContainsFunc(s.topics, func(t *topic) bool { return t.name == target }) {
					trial = maps.Clone(trial)
					trial[api.ScheduleSetting] = "false" // Zue does not have the target yet
				}
			}
			_, err := im.settings.validate(ctx, t.name, len(t.partitions), trial)
			if refused, ok := errors.AsType[*refusal](err); ok {
				// skipTopic cannot fail for a *conflict.
				_ = s.skipTopic(&conflict{t.name, "Zue refuses it: " + refused.message})
				continue
			}
			if err != nil {
				return fmt.Errorf("check topic %s: %w", t.name, err)
			}
		}
		plan.Topics = append(plan.Topics, t.planned(sizes))
		for _, reason := range wanted.refused {
			plan.Left = append(plan.Left, fmt.Sprintf("topic %s: %s", t.name, reason))
		}
		if limit, _ := strconv.Atoi(wanted.accepted["max.message.bytes"]); limit > wire.MaxBatchBody+batch.FrameSize {
			plan.Left = append(plan.Left, fmt.Sprintf("topic %s: max.message.bytes=%d: "+
				"a record of more than 10 MiB would stop its import", t.name, limit))
		}
	}
	return nil
}

// planned returns the topic's row in the import plan. sizes is nil if the source does not report partition sizes.
func (t *topic) planned(sizes map[partitionKey]int64) PlannedTopic {
	planned := PlannedTopic{Name: t.name, Partitions: len(t.partitions)}
	for i, p := range t.partitions {
		next := p.logStart
		if i < len(t.zue.Partitions) {
			next = max(next, int64(t.zue.Partitions[i].LastStableOffset))
		}
		planned.Offsets += p.highWatermark - p.logStart
		planned.Lag += max(p.highWatermark-next, 0)
		planned.Bytes += sizes[partitionKey{t.name, p.index}]
	}
	if sizes == nil {
		planned.Bytes = -1
	}
	return planned
}

// sizes returns the size of the largest replica of each partition, or nil if the source does not tell.
func (im *Importer) sizes(ctx context.Context) (sizes map[partitionKey]int64) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	// Errors are ignored, because another replica can stand in for a broker that is down.
	brokers, _ := kadm.NewClient(im.opts.Source).DescribeAllLogDirs(ctx, nil)
	for _, dirs := range brokers {
		dirs.EachPartition(func(p kadm.DescribedLogDirPartition) {
			if sizes == nil {
				sizes = map[partitionKey]int64{}
			}
			key := partitionKey{p.Topic, p.Partition}
			sizes[key] = max(sizes[key], p.Size)
		})
	}
	return sizes
}

// usersAndQuotas returns a note for the plan about each SCRAM user and client quota in the source. Neither is copied.
func (im *Importer) usersAndQuotas(ctx context.Context) (lines []string) {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	source := kadm.NewClient(im.opts.Source)
	users, err := source.DescribeUserSCRAMs(ctx)
	for _, u := range users.Sorted() {
		lines = append(lines, fmt.Sprintf(`the password of user %q: run "zue-client user add"`, u.User))
	}
	quotas, failed := source.DescribeClientQuotas(ctx, false, nil)
	for _, q := range quotas {
		entity := strings.Trim(q.Entity.String(), "{}")
		lines = append(lines, fmt.Sprintf("the quota of %s: set its byte rates with zue-client quota", entity))
	}
	// Other errors are ignored, because old versions of Kafka support neither request.
	if errors.Is(errors.Join(err, failed), kerr.ClusterAuthorizationFailed) {
		lines = append(lines, "passwords and quotas that the source does not show to this user")
	}
	return lines
}
