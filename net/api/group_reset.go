package api

// ResetGroup resets a group's committed offsets atomically. It requires the read permission on the group and on the
// topics.
//
// An explicit offset outside the partition's range is rejected, so that a typo cannot skip a backlog. An offset that
// the server computes, for example from a shift, is clamped between the log start offset and the last stable offset.
// A shift by 0 keeps an offset between the last stable offset and the end.
var ResetGroup = Op[Reset, ResetResult]{
	Name: "group.reset", HTTP: "POST /v1/groups/{group}/reset", OnLeader: true,
	Summary: "Reset the offsets of a group that has no members",
}

// The positions that [Reset.To] can name.
const (
	Earliest = "earliest"
	Latest   = "latest"
)

// Reset is the argument of [ResetGroup], and says where a group should continue reading. Exactly one of To, Shift,
// ToGroup and Offsets must be set.
type Reset struct {
	Group string `json:"group" alias:"name" maxLength:"1024" example:"billing"`

	To      string      `json:"to,omitempty" maxLength:"64" example:"earliest" doc:"earliest or start, latest or end, an offset that all partitions have, or a time in RFC 3339."`
	Shift   *int64      `json:"shift,omitempty" doc:"Add this number to each offset."`
	ToGroup string      `json:"to_group,omitempty" maxLength:"1024" doc:"Take the offsets of this group."`
	Offsets []NewOffset `json:"offsets,omitempty" doc:"Take these offsets, which the partitions must have."`

	Topics     []string `json:"topics,omitempty" minItems:"1" doc:"By default, the topics of offsets, of to_group, or else of the group's own offsets."`
	Topic      string   `json:"topic,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Short for one element of topics."`
	Partitions []int32  `json:"partitions,omitempty" minItems:"1" doc:"Only these partitions of each topic."`

	Create bool `json:"create,omitempty" doc:"Create the group if it does not exist."`
	Share  bool `json:"share,omitempty" doc:"The group must be a share group, or is created as one."`
	DryRun bool `json:"dry_run,omitempty" doc:"Only show the changes."`
}

// Repeatable implements [Repeater]. Retrying a relative shift is not safe, because it could move the offsets twice.
func (r Reset) Repeatable() bool { return r.Shift == nil || r.DryRun }

// NewOffset is the committed offset that a reset sets for one partition.
type NewOffset struct {
	Topic     string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -"`
	Partition int32  `json:"partition" minimum:"0" maximum:"2147483647"`
	Offset    uint64 `json:"offset" maximum:"9007199254740991"`
	Metadata  string `json:"metadata,omitempty" doc:"Kafka's clients get it with the offset. A share group ignores it."`
}

// ResetResult has the changes of a reset, sorted by topic and partition.
type ResetResult struct {
	Offsets    []ResetOffset `json:"offsets"`
	HasMembers bool          `json:"has_members,omitempty" doc:"The group has members, so only a dry run succeeds."`
	Effect     *ResetEffect  `json:"effect,omitempty" doc:"Missing if the leader is too old to report it."`
}

// ResetEffect says what a reset means for a group, in the partitions that it changes. Like the lag, the numbers count
// offsets, so they include aborted and compacted records.
type ResetEffect struct {
	Lag               uint64 `json:"lag" doc:"The records that the group has to read after the reset."`
	Repeated          uint64 `json:"repeated" doc:"Those of them that it had passed or finished."`
	Skipped           uint64 `json:"skipped" doc:"The unread records before the new offsets."`
	ClearedFailedJobs uint64 `json:"cleared_failed_jobs" doc:"The jobs that a share group removes from its list of failed jobs, because it delivers them again."`
}

// ResetOffset is the change of a group's offset in a partition.
type ResetOffset struct {
	Topic     string  `json:"topic"`
	Partition int32   `json:"partition"`
	From      *uint64 `json:"from" doc:"null if the group had no offset."`
	To        uint64  `json:"to"`
}
