package api

// The types of groups.
const (
	ClassicGroup  = "classic"
	ConsumerGroup = "consumer"
	ShareGroup    = "share"
)

// MaxGroupMembers and MaxGroupOffsets limit the members and offsets listed in a [Group]. MaxGroupOffsets also limits
// the listed partitions and topics of the members, and the offsets in a [Reset].
const (
	MaxGroupMembers = 1000
	MaxGroupOffsets = 10_000
)

// ListGroups lists groups. Their lags and topics count only the topics that the user may describe.
var ListGroups = Op[GroupQuery, GroupList]{
	Name: "group.list", HTTP: "GET /v1/groups", OnLeader: true,
	Summary: "List the groups that the user may describe",
}

// GroupQuery selects a page of groups.
type GroupQuery struct {
	Listing
	Sort  string `json:"sort,omitempty" enum:"name,members,lag,name_length,lag_time,status" default:"name" doc:"With search, name_length puts the closest matches first. status puts the worst last."`
	After string `json:"after,omitempty" minLength:"1" maxLength:"1024" doc:"Only names after this one. Unlike skip, it misses no group if others are deleted."`
	Topic string `json:"topic,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only groups that have offsets in this topic or subscribe to it, and their lag in it."`
}

// GroupList is a page of groups.
type GroupList struct {
	Count  int            `json:"count" doc:"Number of all matching groups."`
	Groups []GroupSummary `json:"groups"`
}

// GroupSummary describes a group in a list.
type GroupSummary struct {
	Name    string   `json:"name"`
	Type    string   `json:"type" enum:"classic,consumer,share"`
	State   string   `json:"state"`
	Members int      `json:"members"`
	Lag     uint64   `json:"lag"`
	Topics  []string `json:"topics" doc:"The first 10 topics in which the group has offsets, or to which it subscribes."`
	Hidden  int      `json:"hidden_offsets,omitempty" doc:"The number of offsets that the lag leaves out, because the user may not describe their topics."`

	LagTime    *LagTime  `json:"lag_time,omitempty" doc:"Missing if it is unknown."`
	LagTrend   *LagTrend `json:"lag_trend,omitempty" doc:"Missing if it is unknown, or if the lag leaves out some topics."`
	FailedJobs uint64    `json:"failed_jobs,omitempty" doc:"The number of jobs on which a share group has given up, in the topics that the lag counts."`

	GroupHealth
}

// LagTime is the lag of a group as a time: the age of its oldest unread record, by that record's timestamp.
type LagTime struct {
	Seconds float64 `json:"seconds" doc:"0 if there is no unread record."`
	AtLeast bool    `json:"at_least,omitempty" doc:"An older unread record may be in tiered storage, or in a partition that the request did not examine."`
}

// LagTrend says how the lag of a group has developed during the last minute. The period is shorter if this leader has
// measured the group only since then, if the group was reset, or if it has offsets in other partitions than before.
type LagTrend struct {
	Growth   float64 `json:"growth_per_second" doc:"The change of the lag, in records. It is negative while the group catches up."`
	Progress float64 `json:"progress_per_second" doc:"The change of the committed offsets, or of the finished jobs of a share group."`
}

// DescribeGroup returns a group's members, offsets and lag. It requires the describe permission on the group, and omits
// topics that the user may not describe.
var DescribeGroup = Op[GroupSelection, Group]{
	Name: "group.describe", HTTP: "GET /v1/groups/{group}", OnLeader: true,
	Summary: "Describe a group",
}

// GroupSelection names a group, and optionally one of its topics.
type GroupSelection struct {
	Group string `json:"group" alias:"name" maxLength:"1024" example:"billing"`
	Topic string `json:"topic,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the offsets in this topic, with their metadata."`
}

// Group describes a group.
type Group struct {
	Name       string        `json:"name"`
	Type       string        `json:"type" enum:"classic,consumer,share"`
	State      string        `json:"state"`
	Protocol   string        `json:"protocol" doc:"The assignor."`
	Lag        uint64        `json:"lag"`
	Members    []GroupMember `json:"members" doc:"At most 1,000."`
	Offsets    []GroupOffset `json:"offsets" doc:"At most the 10,000 with the largest lag."`
	LagSamples []LagSample   `json:"lag_samples" doc:"The lag during the last hour, as far as this leader has seen it. Empty if offsets are hidden."`
	Hidden     int           `json:"hidden_offsets" doc:"The number of offsets in topics that the user may not describe. The lag does not count them."`

	Truncated bool `json:"truncated,omitempty" doc:"The group is so large that members, offsets, assigned partitions or subscribed topics are left out."`

	LagTime         *LagTime         `json:"lag_time,omitempty" doc:"Missing if it is unknown."`
	LagTrend        *LagTrend        `json:"lag_trend,omitempty" doc:"Missing if it is unknown, or if the lag leaves out some topics."`
	DeadLetterTopic string           `json:"dead_letter_topic,omitempty" doc:"Missing unless a share group has one, and the user may describe that topic."`
	Permissions     GroupPermissions `json:"permissions"`

	Uncommitted []UncommittedPartition `json:"uncommitted,omitempty" doc:"The partitions of the group's topics in which it has no offset; at most 10,000."`
	FailedJobs  uint64                 `json:"failed_jobs,omitempty" doc:"The number of jobs on which a share group has given up."`

	GroupHealth
}

// GroupPermissions says what the user may do with a group.
type GroupPermissions struct {
	Reset          bool `json:"reset" doc:"Reset the offsets, or redrive the failed jobs, in at least one of the group's topics."`
	Delete         bool `json:"delete"`
	SeeSettings    bool `json:"see_settings"`
	ChangeSettings bool `json:"change_settings"`
}

// GroupMember describes a member of a group.
type GroupMember struct {
	ID           string        `json:"id"`
	Instance     *string       `json:"instance,omitempty"`
	ClientID     string        `json:"client_id"`
	Host         string        `json:"host"`
	Assignment   []Assignment  `json:"assignment"`
	Type         string        `json:"type" enum:"classic,consumer,share" doc:"The protocol that the member uses. A consumer group can have classic members."`
	Subscription *Subscription `json:"subscription,omitempty" doc:"Not for a classic group."`
}

// Assignment has the partitions of a topic that a member reads.
type Assignment struct {
	Topic      string  `json:"topic"`
	Partitions []int32 `json:"partitions"`
}

// Subscription has the topics that a member wants to read.
type Subscription struct {
	Topics     []string `json:"topics"`
	Pattern    string   `json:"pattern,omitempty"`
	Hidden     bool     `json:"hidden_topics,omitempty" doc:"The member also reads topics that the user may not describe."`
	Revoking   int      `json:"revoking" doc:"Number of partitions that the member must give up."`
	Missing    int      `json:"missing" doc:"Number of partitions for which the member waits."`
	Restarting bool     `json:"restarting,omitempty" doc:"The member is static and has left, and its session has not ended."`
}

// GroupOffset is the offset of a group in a partition.
type GroupOffset struct {
	Topic     string      `json:"topic"`
	Partition int32       `json:"partition"`
	Offset    uint64      `json:"offset" doc:"The committed offset. For a share group, the first offset that is not done."`
	EndOffset uint64      `json:"end_offset" doc:"The offset of the partition's next record."`
	Lag       uint64      `json:"lag" doc:"For a share group, the offsets that are not done."`
	Queue     *QueueState `json:"queue,omitempty" doc:"Only for a share group."`
	Metadata  string      `json:"metadata,omitempty" doc:"What the client has committed with the offset. Only if the request names a topic."`
	LagTime   *LagTime    `json:"lag_time,omitempty" doc:"Missing if it is unknown."`

	Blocked   uint64 `json:"blocked,omitempty" doc:"The part of the lag that begins with the first record of an open transaction."`
	BlockedBy string `json:"blocked_by,omitempty" doc:"The transactional id of that transaction, if the user may describe it."`
	Lost      uint64 `json:"lost,omitempty" doc:"The offsets between the committed offset and the log start offset, whose records were removed unread."`
}

// UncommittedPartition is a partition in which a group has no offset. Only the consumer knows where it has begun to
// read, so the lag is unknown.
type UncommittedPartition struct {
	Topic       string `json:"topic"`
	Partition   int32  `json:"partition"`
	StartOffset uint64 `json:"start_offset"`
	EndOffset   uint64 `json:"end_offset"`
	Blocked     uint64 `json:"blocked,omitempty" doc:"The records from the first one of an open transaction on."`
	BlockedBy   string `json:"blocked_by,omitempty" doc:"The transactional id of that transaction, if the user may describe it."`
}

// QueueState counts a share group's unfinished and failed records in one partition.
type QueueState struct {
	Locked  int      `json:"locked" doc:"Records that are locked by workers."`
	Delayed int      `json:"delayed" doc:"Records that wait for a retry."`
	Failing int      `json:"failing,omitempty" doc:"Records that have failed at least 5 times, and that the group retries without a limit."`
	Dropped uint64   `json:"dropped" doc:"Records that were given up without a dead letter, and neither redriven nor forgotten since."`
	Dead    int      `json:"unwritten_dead_letters" doc:"Records that wait for their dead letters."`
	Age     *float64 `json:"oldest_age_seconds" doc:"The age of the first unfinished record. null if there is none, or if the request has already read 64 MiB."`

	BlockedKeys int  `json:"blocked_keys,omitempty" doc:"Keys that a failed job blocks, in a group with order by key."`
	Full        bool `json:"full,omitempty" doc:"So many jobs wait for earlier jobs of their keys that the later jobs of all keys wait too."`
}

// LagSample is the lag of a group at one time.
type LagSample struct {
	Time int64  `json:"time_ms" doc:"Unix time in milliseconds."`
	Lag  uint64 `json:"lag"`
}

// DeleteGroup deletes a group that has no members, but keeps the settings stored under its name. It requires the delete
// permission on the group.
var DeleteGroup = Op[GroupName, None]{
	Name: "group.delete", HTTP: "DELETE /v1/groups/{group}", OnLeader: true,
	Summary: "Delete a group without members",
}

// GroupName names a group.
type GroupName struct {
	Group string `json:"group" alias:"name" maxLength:"1024" example:"billing"`
}

// DeleteGroupOffsets deletes a group's offsets in a topic to which no member subscribes. It requires the delete
// permission on the group, and read on the topic.
var DeleteGroupOffsets = Op[GroupTopic, None]{
	Name: "group.delete-offsets", HTTP: "DELETE /v1/groups/{group}/offsets/{topic}", OnLeader: true,
	Summary: "Delete a group's offsets in a topic",
}

// GroupTopic names a group and one of its topics.
type GroupTopic struct {
	Group string `json:"group" alias:"name" maxLength:"1024" example:"billing"`
	Topic string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"orders"`
}

// DescribeGroupSettings returns the settings of a group, which need not exist. It requires the describe-configs
// permission on the group.
var DescribeGroupSettings = Op[GroupName, GroupSettings]{
	Name: "group.settings", HTTP: "GET /v1/groups/{group}/settings", OnLeader: true,
	Summary: "Show the settings of a group",
}

// GroupSettings has all settings of a group, sorted by name.
type GroupSettings struct {
	Settings []GroupSetting `json:"settings"`
}

// GroupSetting is a setting of a group.
type GroupSetting struct {
	Name       string `json:"name"`
	Value      string `json:"value"`
	Default    string `json:"default"`
	Doc        string `json:"doc"`
	Type       string `json:"type" enum:"number,boolean,text"`
	Overridden bool   `json:"overridden" doc:"The group overrides the default."`
	Unit       string `json:"unit,omitempty" enum:"milliseconds,bytes"`
}

// ListConfiguredGroups lists the groups that override a setting, whether they exist or not. It omits those on which the
// user does not have the describe-configs permission.
var ListConfiguredGroups = Op[NamePage, GroupNames]{
	Name: "group.list-configured", HTTP: "GET /v1/group-settings", OnLeader: true,
	Summary: "List the groups that have settings of their own",
}

// GroupNames is a page of the names of groups, in ascending order.
type GroupNames struct {
	Groups []string `json:"groups" nullable:"false"`
	Next   string   `json:"next,omitempty" doc:"If there are more groups, the value of after for the next page."`
}

// AlterGroup changes the settings of a group, which need not exist. It requires the alter-configs permission on the
// group and, to set a dead-letter topic, write on that topic.
var AlterGroup = Op[GroupChange, None]{
	Name: "group.alter", HTTP: "PATCH /v1/groups/{group}/settings", OnLeader: true,
	Summary: "Change the settings of a group",
}

// GroupChange is the argument of [AlterGroup]. Its settings are changed atomically.
type GroupChange struct {
	Group    string             `json:"group" alias:"name" maxLength:"1024" example:"billing"`
	Settings map[string]*string `json:"settings,omitempty" maxProperties:"64" doc:"null restores the default."`
	Replace  bool               `json:"replace,omitempty" doc:"Restore the defaults of all other settings."`
	DryRun   bool               `json:"dry_run,omitempty" doc:"Only check the change."`
}
