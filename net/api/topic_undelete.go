package api

import "time"

// A deleted topic can be brought back for up to an hour. Until then, it is listed among the deleted topics.
var (
	ListDeletedTopics = Op[DeletedQuery, DeletedTopics]{
		Name:    "topic.deleted",
		HTTP:    "GET /v1/deleted-topics",
		Summary: "List the deleted topics that can still be undeleted, and that the user may describe",
	}
	// UndeleteTopic requires the read and delete permissions on the former name, and the create permission on the new
	// one.
	UndeleteTopic = Op[Undelete, Undeleted]{
		Name:     "topic.undelete",
		HTTP:     "POST /v1/deleted-topics/{topic}/undelete",
		OnLeader: true,
		Summary:  "Bring back a deleted topic, with its records, its settings and the positions of its groups",
	}
	// PurgeTopic requires the delete permission on the former name.
	PurgeTopic = Op[DeletedName, None]{
		Name:     "topic.purge",
		HTTP:     "DELETE /v1/deleted-topics/{topic}",
		OnLeader: true,
		Summary:  "Make the deletion of a topic final",
	}
)

// DeletedQuery is the argument of [ListDeletedTopics].
type DeletedQuery struct {
	Topic string `json:"topic,omitempty" maxLength:"249" doc:"Only the topics that had this name."`
	Limit int    `json:"limit,omitempty" minimum:"1" maximum:"10000" default:"100"`
}

// DeletedTopics is the result of [ListDeletedTopics].
type DeletedTopics struct {
	Count  int            `json:"count" doc:"Number of all matching topics."`
	Topics []DeletedTopic `json:"topics" nullable:"false" doc:"The last deletion comes first."`
}

// DeletedTopic is a topic that can still be undeleted.
type DeletedTopic struct {
	Name        string    `json:"name"`
	ID          uint32    `json:"id" format:"int64" doc:"Tells it from other deleted topics of the same name."`
	Partitions  int       `json:"partitions"`
	Records     uint64    `json:"records" doc:"The number of offsets, including those of compacted and aborted records."`
	DeletedAt   time.Time `json:"deleted_at"`
	Until       time.Time `json:"until" doc:"When the deletion becomes final, unless a disk fills up first."`
	MayUndelete bool      `json:"may_undelete" doc:"The user may read and delete topics of this name."`
}

// DeletedName names a deleted topic.
type DeletedName struct {
	TopicName
	ID uint32 `json:"id,omitempty" format:"int64" maximum:"4294967295" doc:"From the list of deleted topics. It is needed only if several had this name."`
}

// Undelete is the argument of [UndeleteTopic].
type Undelete struct {
	DeletedName
	As string `json:"as,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"The new name. By default it is the former one or, if that is in use, the former one with -undeleted."`
}

// Repeatable implements [Repeater]. A second request would not find the topic, or would find an older one.
func (DeletedName) Repeatable() bool { return false }

// Undeleted is the result of [UndeleteTopic].
type Undeleted struct {
	Name       string `json:"name" doc:"The name that the topic has now."`
	Partitions int    `json:"partitions"`
	Records    uint64 `json:"records"`
}
