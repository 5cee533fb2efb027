package broker

import (
	"cmp"
	"slices"
	"strconv"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// LargestBatch is the length of the longest batch that a client can append, as max.message.bytes counts it.
const LargestBatch = wire.MaxBatchBody + batch.FrameSize

// BuiltinPolicy returns the topic settings that apply if neither the topic nor a server option overrides them.
func BuiltinPolicy() catalog.Policy {
	p := catalog.DefaultPolicy
	p.MaxMessageBytes = LargestBatch
	return p
}

// SettingType is the type of a setting's values.
type SettingType = catalog.ValueType

// Types of settings.
const (
	BooleanSetting = catalog.Boolean
	WordSetting    = catalog.Word
	Int32Setting   = catalog.Int32
	Int64Setting   = catalog.Int64
	RatioSetting   = catalog.Ratio
	ListSetting    = catalog.List
)

// Setting describes one setting (Kafka: config) of a topic, with its current and its default value.
type Setting struct {
	api.Setting
	Type    SettingType
	Default string // the value for topics that do not have the setting
	// Configured says that an option of the server has changed Default.
	Configured bool
	// Effective says that the setting changes what the server does. Otherwise it is only stored.
	Effective bool
}

// SettingOp says what a [SettingChange] does.
type SettingOp = catalog.SettingOp

// Operations on settings.
const (
	SetSetting     = catalog.Set
	UnsetSetting   = catalog.Unset
	AppendToList   = catalog.Append
	RemoveFromList = catalog.Subtract
)

// SettingChange changes one setting of a topic.
type SettingChange struct {
	Name, Value string
	Op          SettingOp
}

// IsSetting reports whether topics can have a setting with this name.
func IsSetting(name string) bool {
	_, err := catalog.FindSetting(name)
	return err == nil
}

// settingDefaults holds the default topic settings, and the cluster's sizes for validating min.insync.replicas.
type settingDefaults struct {
	all            []Setting
	quorum, voters int
}

// settingDefaults returns the default topic settings. It computes them only once per request.
func (c *Caller) settingDefaults() *settingDefaults {
	if c.defaults != nil {
		return c.defaults
	}
	all := make([]Setting, catalog.NumSettings)
	defaults := c.broker.catalog.Defaults()
	nodes := c.Nodes()
	quorum := max(nodes.Quorum, 1)
	for i := range all {
		// Settings are numbered from 1.
		s := catalog.Setting(i + 1)
		value := defaults.Default(s)
		if s == catalog.MinInSyncReplicas {
			// The cluster's quorum takes the place of min.insync.replicas.
			value = strconv.Itoa(quorum)
		}
		all[i] = Setting{
			Setting:   api.Setting{Name: s.String(), Value: value},
			Type:      s.Type(),
			Default:   value,
			Effective: s.InPolicy(),
		}
		all[i].Configured = defaults.Default(s) != BuiltinPolicy().Default(s)
	}
	c.defaults = &settingDefaults{all, quorum, len(nodes.Voters)}
	return c.defaults
}

// DefaultSettings returns every topic setting with its default value.
func (c *Caller) DefaultSettings() []Setting { return slices.Clone(c.settingDefaults().all) }

// Settings returns all settings of a topic: its own ones, and the defaults for the others. It requires the
// describe-configs permission.
func (c *Caller) Settings(name string) ([]Setting, error) {
	if err := c.CheckTopic(api.PermissionDescribeConfigs, name); err != nil {
		return nil, err
	}
	own, exists := c.broker.catalog.Settings(name)
	if !exists {
		return nil, c.missingTopic(name)
	}
	all := c.DefaultSettings()
	if t, _ := c.broker.catalog.Lookup(name); len(t.Partitions) > 0 && c.IsDirect(t.Partitions[0]) {
		s := &all[catalog.RetentionBytes-1] // the server's default does not apply
		s.Value, s.Default, s.Configured = "-1", "-1", false
	}
	for _, v := range own {
		if v.Setting > catalog.NumSettings { // Kafka does not have it, so only the topics that set it list it
			all = append(all, Setting{
				Setting: api.Setting{Name: v.Setting.String(), Value: v.Value, Overridden: true},
				Type:    v.Setting.Type(), Default: v.Setting.KafkaDefault(), Effective: true,
			})
			continue
		}
		setting := &all[v.Setting-1] // settings are numbered from 1
		setting.Value = v.Value
		setting.Overridden = true
	}
	return all, nil
}

// missingTopic returns the error for a topic that was not found: the name is invalid, this node's metadata is
// incomplete, or the topic does not exist.
func (c *Caller) missingTopic(name string) error {
	return cmp.Or(CheckName(name), c.CheckCatalog(), error(errUnknownTopic))
}

// parseSettings validates and normalizes changes of topic settings, as far as that is possible without the topic.
// unsupported is a separate error for a value that Kafka accepts but Zue cannot honour: a min.insync.replicas above the
// quorum.
func (c *Caller) parseSettings(changes []SettingChange) (values []catalog.SettingValue, unsupported, err error) {
	for _, ch := range changes {
		setting, err := catalog.FindSetting(ch.Name)
		if err != nil {
			return nil, nil, c.broker.Error(err)
		}
		if slices.ContainsFunc(values, func(v catalog.SettingValue) bool { return v.Setting == setting }) {
			return nil, nil, errcode.New(errcode.InvalidSetting, "%s occurs twice", setting)
		}
		v, err := catalog.SettingValue{Setting: setting, Value: ch.Value, Op: ch.Op}.Normalize()
		if err != nil {
			return nil, nil, c.broker.Error(err)
		}
		if ch.Op == SetSetting && setting == catalog.MinInSyncReplicas {
			copies, _ := strconv.Atoi(v.Value) // it was checked
			unsupported = cmp.Or(unsupported, c.checkMinInSync(copies))
		}
		needsBucket := v.Setting == catalog.RemoteStorage && v.Value == "true" ||
			v.Setting == catalog.Storage && v.Value == "direct"
		if needsBucket && !c.broker.Node.HasBucket() {
			return nil, nil, errcode.New(errcode.InvalidSetting,
				"%s=%s: the server has no bucket: start each node with --bucket", setting, v.Value)
		}
		values = append(values, v)
	}
	return values, unsupported, nil
}

// checkMinInSync refuses a value of min.insync.replicas that promises more copies than the cluster waits for. As in
// Kafka, a value above the number of replicas means all of them.
func (c *Caller) checkMinInSync(copies int) error {
	if d := c.settingDefaults(); min(copies, d.voters) > d.quorum {
		return errcode.New(errcode.InvalidSetting,
			"min.insync.replicas=%d: must be at most %d, the quorum in cluster.conf", copies, d.quorum)
	}
	return nil
}
