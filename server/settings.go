package server

import (
	"fmt"
	"strconv"
	"time"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/settings"
)

// SettingField returns a pointer to the field that holds this node's value for a setting of the cluster, such as
// "retention-age", or nil for an unknown name. The field of a setting that is true or false holds the opposite. A value
// that is stored in the cluster overrides the field: see docs/reference/settings-cluster.md.
func (o *MemberOptions) SettingField(name string) any {
	return map[*settings.Setting]any{
		settings.RetentionAge:             &o.RetentionAge,
		settings.RetentionSize:            &o.RetentionBytes,
		settings.SegmentAge:               &o.Deadlines.SegmentAge,
		settings.MaxCompactionLag:         &o.Deadlines.MaxCompactionLag,
		settings.AutoCreateTopics:         &o.Server.NoAutoCreate,
		settings.DefaultPartitions:        &o.Server.DefaultPartitions,
		settings.MaxPartitions:            &o.Server.MaxPartitions,
		settings.OffsetsRetention:         &o.Server.OffsetsRetention,
		settings.TransactionalIDRetention: &o.Server.TransactionalIDRetention,
		settings.MaxTransactionTimeout:    &o.Server.MaxTransactionTimeout,
		settings.MaxDowntime:              &o.MaxDowntime,
		settings.BucketInterval:           &o.Backup.Interval,
		settings.BucketKeep:               &o.Backup.BackupRetention,
		settings.SpreadReplays:            &o.Server.NoSpreadReplays,
		settings.SlowRequestThreshold:     &o.Server.SlowRequestThreshold,
	}[settings.Find(name)]
}

// flags returns this node's values for the settings of the cluster.
func (o *MemberOptions) flags() settings.Flags {
	flags := settings.Flags{}
	for _, s := range settings.All {
		flags[s] = settings.ValueIn(o.SettingField(s.Name))
	}
	return flags
}

// comparedSettings adds the values of the cluster's settings to those that doctor compares between the nodes. They
// have the notation of the release with format level 3, with whose nodes they are compared during an upgrade.
func (in *instance) comparedSettings(compared map[string]string) {
	values := in.broker.Settings
	mayHaveOlderNodes := in.node.Catalog().Level() < catalog.SafeDefaultsLevel
	for _, s := range settings.All {
		value := values.Get(s)
		text := strconv.FormatInt(value, 10)
		switch s.Kind {
		case settings.Duration:
			text = time.Duration(value).String()
		case settings.Switch:
			text = s.Format(value)
		}
		switch s {
		case settings.BucketInterval, settings.BucketKeep:
			if !in.node.HasBucket() {
				continue
			}
			text = units.Duration(time.Duration(value))
		case settings.OffsetsRetention:
			if value == 0 && !mayHaveOlderNodes {
				continue
			}
			if value == 0 { // older nodes report this default, although they delete offsets on time
				text = catalog.DefaultOffsetsRetention.String()
			}
		case settings.AutoCreateTopics, settings.SpreadReplays, settings.MaxTransactionTimeout,
			settings.SlowRequestThreshold:
			if mayHaveOlderNodes { // which do not report them
				continue
			}
		}
		compared[s.Name] = text
	}
}

// suspendedSettings returns a warning for each stored setting that a restore has suspended.
func (in *instance) suspendedSettings() (warnings []string) {
	for _, s := range settings.All {
		if value, state := in.broker.Settings.Stored(s); state == catalog.Suspended {
			warnings = append(warnings, fmt.Sprintf("the restore has suspended the setting %s, so it deletes nothing: "+
				`confirm it with "zue-client config set %[1]s=%s"`, s.Name, s.Format(value)))
		}
	}
	return warnings
}
