package admin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/cleaner"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/settings"
)

// clusterConfig lists and changes the settings of the cluster. docs/internals/cluster-settings.md has the design.
type clusterConfig struct {
	broker      *broker.Broker
	node        *replication.Node
	wouldExpire func(time.Duration) (groups int, err error)
}

func (cc clusterConfig) register() {
	broker.Handle(cc.broker, api.ListConfig, cc.list)
	broker.Handle(cc.broker, api.ChangeConfig, cc.change)
	broker.Handle(cc.broker, getFlag, cc.flag)
}

// getFlag is the internal operation with which the leader asks a node for its own value of a setting.
var getFlag = api.Op[string, int64]{Name: "config.flag", AboutNode: true}

func (cc clusterConfig) flag(c *broker.Caller, name string) (int64, error) {
	s, _, err := parseSetting(name, nil)
	if err = cmp.Or(c.CheckAdministrator(), err); err != nil {
		return 0, err
	}
	return cc.broker.Settings.Flag(s), nil
}

// list needs the permission with which Kafka's clients read the settings of brokers.
func (cc clusterConfig) list(c *broker.Caller, _ api.None) (api.Config, error) {
	c.CatchUp()
	if err := cmp.Or(c.CheckCluster(api.PermissionDescribeConfigs), c.CheckCatalog()); err != nil {
		return api.Config{}, err
	}
	values := cc.broker.Settings
	out := api.Config{MayChange: c.Administrator()}
	for _, s := range settings.All {
		listed := api.ClusterSetting{
			Name: s.Name, Value: s.Format(values.Get(s)), Source: api.FromStore, Fallback: s.Format(values.Flag(s)),
			KafkaName: s.KafkaName, Doc: s.Meaning(),
		}
		switch stored, state := values.Stored(s); {
		case state == catalog.Suspended:
			listed.Suspended = s.Format(stored)
		case state == catalog.NotStored && values.Flag(s) == s.Default:
			listed.Source = api.FromDefault
		case state == catalog.NotStored:
			listed.Source = api.FromFlag
		}
		out.Settings = append(out.Settings, listed)
	}
	return out, nil
}

// parseSetting finds a setting, and parses its new value. The result is nil if the stored value is to be removed.
func parseSetting(name string, text *string) (*settings.Setting, *int64, error) {
	s := settings.Find(name)
	if kafka := settings.FindKafka(name); kafka != nil {
		return nil, nil, errcode.New(errcode.InvalidSetting, "%s is Kafka's name: use %s", name, kafka.Name)
	}
	if s == nil {
		var names []string
		for _, known := range settings.All {
			names = append(names, known.Name)
		}
		return nil, nil, errcode.New(errcode.InvalidSetting, "%.60q is not a setting of the cluster: they are %s",
			name, strings.Join(names, ", "))
	}
	if text == nil {
		return s, nil, nil
	}
	value, err := s.Parse(*text)
	if err != nil {
		return nil, nil, errcode.New(errcode.InvalidSetting, "%s=%.100s: %w", s.Name, *text, err)
	}
	return s, &value, nil
}

func (cc clusterConfig) change(c *broker.Caller, in api.ConfigChange) (api.ConfigChanged, error) {
	out := api.ConfigChanged{Changes: []api.ChangedSetting{}}
	if err := c.CheckAdministrator(); err != nil {
		return out, err
	}
	if _, err := c.ReadIndex(0); err != nil {
		return out, err
	}
	stored := map[catalog.ConfigKey]*int64{}
	seen := map[*settings.Setting]bool{}
	var audited []string
	for _, name := range slices.Sorted(maps.Keys(in.Settings)) {
		s, value, err := parseSetting(name, in.Settings[name])
		if err != nil {
			return out, err
		}
		if seen[s] {
			return out, errcode.New(errcode.InvalidSetting, "%s occurs twice", s.Name)
		}
		seen[s] = true
		old, state := cc.broker.Settings.Stored(s)
		if value == nil && state == catalog.NotStored || value != nil && state == catalog.Stored && *value == old {
			continue
		}
		changed, err := cc.preview(s, value)
		if err != nil {
			return out, err
		}
		if changed.Deletes != "" && !in.AllowDeletion && !in.DryRun {
			return out, errcode.New(errcode.PolicyRefusal, "%s=%s would delete %s: "+
				`to consent, use "zue-client config", or allow_deletion over HTTP`, s.Name, changed.To, changed.Deletes)
		}
		out.Changes = append(out.Changes, changed)
		stored[s.Key], audited = nil, append(audited, s.Name+"=")
		if value != nil {
			stored[s.Key] = new(s.ToStored(*value))
			audited[len(audited)-1] += changed.To
		}
	}
	if len(stored) == 0 {
		return out, nil
	}
	if err := cc.broker.Catalog.Level().Require(catalog.SafeDefaultsLevel, "a stored setting"); err != nil {
		return out, errcode.New(errcode.ChangeRefused, "%w", err)
	}
	if in.DryRun {
		return out, nil
	}
	return out, cc.commit(c, stored, strings.Join(audited, " "))
}

// commit stores settings after their audit record. A full disk accepts the change, which may shorten the retention.
func (cc clusterConfig) commit(c *broker.Caller, stored map[catalog.ConfigKey]*int64, description string) error {
	const event = "cluster settings changed"
	b := cc.broker
	return c.Audited(audit.Cleanup, audit.Events(event, "settings", description), func() error {
		a := core.NewControl(catalog.ChangeConfig(stored))
		err := b.Node.Append(b.Limits.Aborted, a)
		b.LogChangeAt(b.OffsetOf(a, err), c.Requester(), err, event, "settings", description)
		return err
	})
}

// preview describes the effect of storing a value, or of removing the stored one if value is nil.
func (cc clusterConfig) preview(s *settings.Setting, value *int64) (changed api.ChangedSetting, err error) {
	old := cc.broker.Settings.Get(s)
	changed = api.ChangedSetting{Name: s.Name, From: s.Format(old)}
	if value == nil {
		lowest, silent := cc.lowestFlag(s)
		value = &lowest
		if silent != 0 && s.Deletes != settings.Nothing {
			changed.Deletes = fmt.Sprintf("an unknown amount, because node %d does not respond with its flag", silent)
		}
	}
	changed.To = s.Format(*value)
	// A flag may not have been in force, because the other nodes have longer ones.
	_, state := cc.broker.Settings.Stored(s)
	if *value != 0 && (s.IsLower(*value, old) || state == catalog.NotStored && cc.node.RetentionDisputed()) {
		var loss string
		loss, err = cc.loss(s, *value)
		changed.Deletes = cmp.Or(loss, changed.Deletes)
	}
	return changed, err
}

// lowestFlag returns the value that applies without a stored one. For a setting that deletes, that is the lowest flag
// of any voter, because each can become the leader. silent is a voter whose flag is unknown, or 0.
func (cc clusterConfig) lowestFlag(s *settings.Setting) (lowest int64, silent core.NodeID) {
	b := cc.broker
	lowest = b.Settings.Flag(s)
	if s.Deletes == settings.Nothing {
		return lowest, 0
	}
	ctx, cancel := context.WithTimeout(b.Limits.Stopping, pollTimeout)
	defer cancel()
	system := b.System()
	defer system.Meter.Close()
	for _, voter := range system.Nodes().Voters {
		node := core.NodeID(voter)
		flag := lowest
		if node != b.Self && b.Ask(ctx, node, getFlag.Name, s.Name, &flag) != nil {
			silent = node
		}
		if s.IsLower(flag, lowest) {
			lowest = flag
		}
	}
	return lowest, silent
}

// loss describes what exists now, and would be deleted if a setting had a lower value. It returns "" for nothing.
func (cc clusterConfig) loss(s *settings.Setting, value int64) (string, error) {
	topics := cc.broker.Catalog
	switch s.Deletes {
	case settings.Records:
		return cc.lostRecords(s, value)
	case settings.Offsets:
		groups, err := cc.wouldExpire(time.Duration(value))
		if err != nil {
			return "", errcode.New(errcode.Overloaded, "the offsets of the groups are not available: retry (%w)", err)
		}
		if groups > 0 {
			return "offsets of " + units.Count(groups, "group"), nil
		}
	case settings.Backups:
		oldest := cc.node.BackupStatus().OldestBaseBackup
		isListed := !oldest.IsZero() || !topics.BucketState().Used()
		if cc.node.HasBucket() && (!isListed || !oldest.IsZero() && time.Since(oldest) > time.Duration(value)) {
			return "the backups that are older than " + s.Format(value), nil
		}
	case settings.DeletedTopics:
		var partitions int64
		for _, t := range topics.Hidden().List("") {
			partitions += int64(len(t.Partitions))
		}
		// The wait takes at most a quarter of the deadline for erasure.
		endsWait := s == settings.SegmentAge && partitions > 0 && time.Duration(value)/4 < catalog.MaxUndoWait
		if endsWait || s == settings.MaxPartitions && partitions > value {
			return "deleted topics that can still be undeleted", nil
		}
	}
	return "", nil
}

// lostRecords describes the records that a default of retention.ms or retention.bytes would delete now.
func (cc clusterConfig) lostRecords(s *settings.Setting, value int64) (string, error) {
	b, all := cc.broker, cc.node.Catalog()
	setting := catalog.RetentionMillis
	if s == settings.RetentionSize {
		setting = catalog.RetentionBytes
	}
	_, now := cc.node.Clocks(b.Limits.Stopping)
	starts, err := cleaner.WouldExpire(b.Log, all, cmp.Or(now, time.Now().UnixMilli()), setting, s.ToStored(value))
	if err != nil || len(starts) == 0 {
		return "", err
	}
	var records uint64
	names := map[string]bool{}
	for _, start := range starts {
		u, _ := all.Usage(start.Partition) // it is empty if the topic was just deleted
		t, _ := all.TopicOf(start.Partition)
		records += start.Offset - min(u.Start, start.Offset)
		names[catalog.FormerName(t.Name)] = true
	}
	where := fmt.Sprintf("topic %q", slices.Min(slices.Collect(maps.Keys(names))))
	if len(names) > 1 {
		where += " and " + units.Count(len(names)-1, "other topic")
	}
	return units.Count(records, "record") + " of " + where, nil
}
