package api

import "github.com/zue-log/zue/net/wire"

// The operations that change topics require the admin permission on the topic, or the matching ACL. AddTopic,
// UpdateTopic and RemoveTopic are single-topic forms of [ChangeTopics].
var (
	AddTopic = Op[NewTopic, None]{
		Name:     "topic.create",
		HTTP:     "POST /v1/topics",
		Creates:  "/v1/topics/{name}",
		OnLeader: true,
		Summary:  "Create a topic",
	}
	UpdateTopic = Op[TopicUpdate, None]{
		Name:     "topic.alter",
		HTTP:     "PATCH /v1/topics/{topic}",
		OnLeader: true,
		Summary:  "Add partitions to a topic, or change its settings",
	}
	RemoveTopic = Op[TopicName, None]{
		Name:     "topic.delete",
		HTTP:     "DELETE /v1/topics/{topic}",
		OnLeader: true,
		Summary:  "Delete a topic with its records, which can be undone for up to an hour",
	}
	ChangeTopics = Op[TopicChanges, RefusedChanges]{
		Name:     "topic.change",
		HTTP:     "POST /v1/topic-changes",
		OnLeader: true,
		Summary:  "Create, change or delete many topics at one instant",
	}
	TrimPartition = Op[Trim, Trimmed]{
		Name:     "topic.trim",
		HTTP:     "POST /v1/topics/{topic}/trim",
		OnLeader: true,
		Summary:  "Remove the records of a partition before an offset",
	}
)

// MaxTopics is the maximum number of changes in [TopicChanges], and of names in a [TopicLookup].
const MaxTopics = 10_000

// MaxTopicName is the longest name that a [TopicChange] can carry. It only bounds the request: valid topic names are
// shorter, and the server rejects a change with an invalid name.
const MaxTopicName = 1000

// NewTopic is the argument of [AddTopic].
type NewTopic struct {
	Name       string             `json:"name" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -"`
	Partitions uint32             `json:"partitions,omitempty" minimum:"1" maximum:"10000" default:"1"`
	Settings   map[string]*string `json:"settings,omitempty" maxProperties:"64" doc:"Kafka's names, such as retention.ms. null is the default."`
}

// TopicUpdate is the argument of [UpdateTopic].
type TopicUpdate struct {
	TopicName
	Partitions uint32             `json:"partitions,omitempty" minimum:"1" maximum:"10000" doc:"The total number of partitions after the change."`
	Settings   map[string]*string `json:"settings,omitempty" maxProperties:"64" doc:"Kafka's names, such as retention.ms. null is the default."`
}

// TopicChanges is the argument of [ChangeTopics]. A missing permission refuses the whole request. Otherwise each change
// succeeds or fails independently of the others.
type TopicChanges struct {
	Changes []TopicChange `json:"changes" nullable:"false" minItems:"1" maxItems:"10000" doc:"At most one for each topic."`
	DryRun  bool          `json:"dry_run,omitempty" doc:"Only list the changes that would be refused."`
}

// TopicChange is a change of one topic.
type TopicChange struct {
	Op         TopicOp         `json:"op" enum:"create,delete,grow,alter"`
	Name       string          `json:"name" maxLength:"1000"`
	Partitions uint32          `json:"partitions,omitempty" format:"int64" maximum:"4294967295" nullable:"true" doc:"For create and grow: the total number of partitions after the change."`
	Settings   []SettingChange `json:"settings,omitempty" maxItems:"64" doc:"For create and alter. Other settings keep their values."`
	Purge      bool            `json:"purge,omitempty" nullable:"true" doc:"Makes delete final at once, so that the topic cannot be undeleted."`
	Import     bool            `json:"import,omitempty" nullable:"true" doc:"Makes create begin an import, alter finish it, and delete abort it. It needs an administrator."`
	Source     string          `json:"source,omitempty" nullable:"true" maxLength:"100" doc:"Identifies the source of a new import, in printable ASCII without spaces."`
	First      uint32          `json:"first_partition,omitempty" format:"int64" maximum:"4294967295" nullable:"true" doc:"To finish or abort an import: the number of the first partition, so that a topic that was created again is not changed by mistake."`
}

// SettingChange is a change of one setting of a topic.
type SettingChange struct {
	Name  string `json:"name" maxLength:"100" doc:"Kafka's name, such as retention.ms."`
	Value string `json:"value" maxLength:"100" doc:"The empty value is the server's default."`
}

// TopicOp says what a [TopicChange] does.
type TopicOp string

// The kinds of changes.
const (
	CreateTopic TopicOp = "create"
	DeleteTopic TopicOp = "delete"
	GrowTopic   TopicOp = "grow"  // adds partitions
	AlterTopic  TopicOp = "alter" // changes settings
)

// RefusedChanges is the result of [ChangeTopics]. It lists the changes that failed.
type RefusedChanges struct {
	Refused []RefusedChange `json:"refused" doc:"All other changes were made."`
}

// RefusedChange says why a [TopicChange] was not made.
type RefusedChange struct {
	Index   int       `json:"index" doc:"The position in changes."`
	Code    wire.Code `json:"code" doc:"An error code of Zue's protocol, such as topic_exists."`
	Message string    `json:"message"`
}

// Trim is the argument of [TrimPartition], which deletes a partition's records before an offset, like Kafka's
// DeleteRecords.
type Trim struct {
	TopicName
	Partition int32   `json:"partition" minimum:"0"`
	Before    uint64  `json:"before" doc:"At most the end offset."`
	Number    *uint32 `json:"number,omitempty" format:"int64" maximum:"4294967295" doc:"The partition's expected cluster-wide number, from topic.lookup, so that a topic that was created again is not trimmed by mistake."`
}

// Trimmed is the result of [TrimPartition].
type Trimmed struct {
	LogStartOffset uint64 `json:"log_start_offset" doc:"The new log start offset. It exceeds the requested offset if more records had already been removed."`
}
