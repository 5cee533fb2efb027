package admin

import (
	"cmp"
	"slices"
	"strconv"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/settings"
)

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
	ID      catalog.Setting
	Default string // the value for topics that do not have the setting
	// Configured says that an option of the server has changed Default, and Stored that a setting in the log has.
	Configured, Stored bool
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

// Settings reads and validates the settings of topics during one request.
type Settings struct {
	broker *broker.Broker
	caller *broker.Caller
	cached *settingDefaults // nil until the request needs them
}

// Settings returns the view of topic settings for a caller's request.
func (tp *Topics) Settings(c *broker.Caller) *Settings {
	return &Settings{broker: tp.broker, caller: c}
}

// settingDefaults holds the default topic settings, and the cluster's sizes for validating min.insync.replicas.
type settingDefaults struct {
	all            []Setting
	quorum, voters int
}

// settingDefaults returns the default topic settings. It computes them only once per request.
func (st *Settings) settingDefaults() *settingDefaults {
	if st.cached != nil {
		return st.cached
	}
	all := make([]Setting, catalog.NumSettings)
	defaults := st.broker.Catalog.Defaults()
	nodes := st.caller.Nodes()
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
			ID:        s,
			Default:   value,
			Effective: s.InPolicy(),
		}
		all[i].Configured = defaults.Default(s) != broker.BuiltinPolicy().Default(s)
		if ofCluster := settings.FindKafka(s.BrokerName()); ofCluster != nil {
			all[i].Stored = st.broker.Settings.IsStored(ofCluster)
		}
	}
	st.cached = &settingDefaults{all, quorum, len(nodes.Voters)}
	return st.cached
}

// Defaults returns every topic setting with its default value.
func (st *Settings) Defaults() []Setting { return slices.Clone(st.settingDefaults().all) }

// Of returns all settings of a topic: its own ones, and the defaults for the others. It requires the
// describe-configs permission.
func (st *Settings) Of(name string) ([]Setting, error) {
	if err := st.caller.CheckTopic(api.PermissionDescribeConfigs, name); err != nil {
		return nil, err
	}
	own, exists := st.broker.Catalog.Settings(name)
	if !exists {
		return nil, missingTopic(st.caller, name)
	}
	all := st.Defaults()
	if t, _ := st.broker.Catalog.Lookup(name); len(t.Partitions) > 0 && st.caller.IsDirect(t.Partitions[0]) {
		s := &all[catalog.RetentionBytes-1] // the server's default does not apply
		s.Value, s.Default, s.Configured, s.Stored = "-1", "-1", false, false
	}
	for _, v := range own {
		if v.Setting > catalog.NumSettings { // Kafka does not have it, so only the topics that set it list it
			all = append(all, Setting{
				Setting: api.Setting{Name: v.Setting.String(), Value: v.Value, Overridden: true},
				ID:      v.Setting, Default: v.Setting.KafkaDefault(), Effective: true,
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
func missingTopic(c *broker.Caller, name string) error {
	return cmp.Or(broker.CheckName(name), c.CheckCatalog(), error(broker.ErrUnknownTopic))
}

// parse validates and normalizes changes of topic settings, as far as that is possible without the topic.
// unsupported is a separate error for a value that Kafka accepts but Zue cannot honour: a min.insync.replicas above the
// quorum.
func (st *Settings) parse(changes []SettingChange) (values []catalog.SettingValue, unsupported, err error) {
	for _, ch := range changes {
		setting, err := catalog.FindSetting(ch.Name)
		if err != nil {
			return nil, nil, st.broker.Error(err)
		}
		if slices.ContainsFunc(values, func(v catalog.SettingValue) bool { return v.Setting == setting }) {
			return nil, nil, errcode.New(errcode.InvalidSetting, "%s occurs twice", setting)
		}
		v, err := catalog.SettingValue{Setting: setting, Value: ch.Value, Op: ch.Op}.Normalize()
		if err != nil {
			return nil, nil, st.broker.Error(err)
		}
		if ch.Op == SetSetting && setting == catalog.MinInSyncReplicas {
			copies, _ := strconv.Atoi(v.Value) // it was checked
			unsupported = cmp.Or(unsupported, st.checkMinInSync(copies))
		}
		needsBucket := v.Setting == catalog.RemoteStorage && v.Value == "true" ||
			v.Setting == catalog.Storage && v.Value == "direct"
		if needsBucket && !st.broker.Node.HasBucket() {
			return nil, nil, errcode.New(errcode.InvalidSetting,
				"%s=%s: the server has no bucket: start each node with --bucket", setting, v.Value)
		}
		values = append(values, v)
	}
	return values, unsupported, nil
}

// checkMinInSync refuses a value of min.insync.replicas that promises more copies than the cluster waits for. As in
// Kafka, a value above the number of replicas means all of them.
func (st *Settings) checkMinInSync(copies int) error {
	if d := st.settingDefaults(); min(copies, d.voters) > d.quorum {
		return errcode.New(errcode.InvalidSetting,
			"min.insync.replicas=%d: must be at most %d, the quorum in cluster.conf", copies, d.quorum)
	}
	return nil
}

// NoEffect is the explanation of the settings that have no [catalog.Setting.Meaning].
const NoEffect = "No effect: Zue only stores the value."
