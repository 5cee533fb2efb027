package api

// The operations on the settings of the whole cluster. A stored value overrides the flag of the same name on all nodes.
var (
	ListConfig = Op[None, Config]{
		Name:    "config.list",
		HTTP:    "GET /v1/config",
		Summary: "List the cluster's settings, with the source of each value",
	}
	ChangeConfig = Op[ConfigChange, ConfigChanged]{
		Name:     "config.change",
		HTTP:     "PATCH /v1/config",
		OnLeader: true,
		Summary:  "Store or remove settings of the cluster, all at one instant",
	}
)

// Config is the result of [ListConfig].
type Config struct {
	Settings  []ClusterSetting `json:"settings" nullable:"false"`
	MayChange bool             `json:"may_change" doc:"The user is an administrator."`
}

// ConfigSource says where the value of a [ClusterSetting] comes from.
type ConfigSource string

// The sources of values, from the weakest to the strongest.
const (
	FromDefault ConfigSource = "default"
	FromFlag    ConfigSource = "flag"
	FromStore   ConfigSource = "stored"
)

// ClusterSetting is one setting of the cluster, as it applies on the node that responds. Values are written as for the
// flags of zue-server, such as 7d or 10GiB.
type ClusterSetting struct {
	Name      string       `json:"name" doc:"The name of the flag, without dashes in front, such as retention-age."`
	Value     string       `json:"value" doc:"The value that applies."`
	Source    ConfigSource `json:"source" enum:"default,flag,stored"`
	Fallback  string       `json:"fallback" doc:"The value that applies if none is stored: this node's flag, or else the default."`
	Suspended string       `json:"suspended,omitempty" doc:"A stored value that does not apply, because the cluster was restored. Store it again to confirm it."`
	KafkaName string       `json:"kafka_name,omitempty" doc:"The name of the same setting in Kafka."`
	Doc       string       `json:"doc"`
}

// ConfigChange is the argument of [ChangeConfig].
type ConfigChange struct {
	Settings      map[string]*string `json:"settings" minProperties:"1" maxProperties:"64" doc:"null removes the stored value, so that the flags apply again."`
	DryRun        bool               `json:"dry_run,omitempty" doc:"Only validate the change, and report what it would do."`
	AllowDeletion bool               `json:"allow_deletion,omitempty" doc:"Consent to a change that deletes records, offsets or backups. Without it, such a change is refused."`
}

// ConfigChanged is the result of [ChangeConfig].
type ConfigChanged struct {
	Changes []ChangedSetting `json:"changes" nullable:"false" doc:"Without the settings whose stored value stays as it is."`
}

// ChangedSetting describes the change of one setting in [ConfigChanged].
type ChangedSetting struct {
	Name    string `json:"name"`
	From    string `json:"from" doc:"The value that applied before."`
	To      string `json:"to" doc:"The value that applies afterwards."`
	Deletes string `json:"deletes,omitempty" doc:"What the change deletes, in words. If present, the change needs allow_deletion."`
}
