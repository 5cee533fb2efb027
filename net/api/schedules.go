package api

import "time"

// ScheduleSuffix is what the name of a schedule topic adds to the name of its target. A schedule topic holds the records
// that the leader will append to the target at the times that their producers have chosen.
const ScheduleSuffix = ".zue-schedule"

// ScheduleSetting is the topic setting that makes a topic with [ScheduleSuffix] a schedule topic.
const ScheduleSetting = "schedule.enable"

// MaxScheduled is the maximum number of records that one request lists or cancels.
const MaxScheduled = 1000

// OpenSchedule prepares a producer to schedule records for a topic. It requires the write permission on that topic and on
// its schedule topic. If there is no schedule topic yet, it creates one, which requires the create permission.
var OpenSchedule = Op[ScheduleName, OpenedSchedule]{
	Name: "schedule.open", HTTP: "POST /v1/topics/{topic}/schedule", OnLeader: true,
	Summary: "Create the schedule topic of a topic, unless it exists",
}

// ListSchedules sums up the schedule topics that the user may describe.
var ListSchedules = Op[None, Schedules]{
	Name: "schedule.list", HTTP: "GET /v1/schedules", OnLeader: true,
	Summary: "Count the pending and overdue records of all schedule topics",
}

// ListScheduled lists the pending records for a topic, earliest first. It requires the read permission on the schedule
// topic.
var ListScheduled = Op[ScheduledQuery, ScheduledPage]{
	Name: "schedule.records", HTTP: "GET /v1/topics/{topic}/schedule", OnLeader: true,
	Summary: "List the records that are scheduled for a topic",
}

// CancelScheduled cancels pending records. It requires the same permissions as scheduling them.
var CancelScheduled = Op[ScheduledIDs, Cancelled]{
	Name: "schedule.cancel", HTTP: "POST /v1/topics/{topic}/schedule/cancel", OnLeader: true,
	Summary: "Cancel scheduled records by their ids",
}

// ScheduleName selects a schedule topic.
type ScheduleName struct {
	Topic string `json:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" example:"reminders" doc:"The target, or its schedule topic."`
}

// OpenedSchedule is the result of [OpenSchedule].
type OpenedSchedule struct {
	Name      string `json:"name" doc:"The schedule topic, to which a producer appends its scheduled records."`
	NowMillis int64  `json:"now_ms" doc:"The cluster's time, from which a delay counts, in milliseconds since 1970."`
	Problem   string `json:"problem,omitempty" doc:"Why no record can be appended to the target until an operator acts."`
}

// Schedules is the result of [ListSchedules].
type Schedules struct {
	Schedules []Schedule `json:"schedules" doc:"Sorted by name."`
}

// OverdueAfter is how long after its time a pending record counts as overdue.
const OverdueAfter = 5 * time.Second

// Schedule sums up a schedule topic.
type Schedule struct {
	Name       string `json:"name"`
	Target     string `json:"target" doc:"Empty if the target was deleted."`
	Pending    int    `json:"pending" doc:"Number of records that wait, including the overdue ones."`
	Overdue    int    `json:"overdue" doc:"Number of pending records whose time was over 5 seconds ago."`
	NextMillis int64  `json:"next_ms,omitempty" doc:"The earliest time of a pending record, in milliseconds since 1970."`
	Problem    string `json:"problem,omitempty" doc:"Why records are overdue, or cannot be appended when they fall due."`
}

// ScheduledQuery is the argument of [ListScheduled].
type ScheduledQuery struct {
	ScheduleName
	ID    string `json:"id,omitempty" maxLength:"255" doc:"Only the record with this id."`
	After string `json:"after,omitempty" pattern:"^[0-9]{1,18}-[0-9]{1,18}$" patternDescription:"the member next of an earlier page" doc:"The member next of the previous page."`
	Limit int    `json:"limit,omitempty" minimum:"1" maximum:"1000" default:"100" doc:"The maximum number of records."`
}

// ScheduledPage is the result of [ListScheduled].
type ScheduledPage struct {
	Schedule Schedule          `json:"schedule"`
	Records  []ScheduledRecord `json:"records"`
	Next     string            `json:"next,omitempty" doc:"Set if more records follow."`
}

// ScheduledRecord describes a pending record.
type ScheduledRecord struct {
	ID       Excerpt  `json:"id"`
	AtMillis int64    `json:"at_ms" doc:"When it is due, in milliseconds since 1970."`
	Offset   uint64   `json:"offset" doc:"Its offset in the schedule topic."`
	Key      *Excerpt `json:"key,omitempty" doc:"Its key in the target. Missing if that is null."`
	Value    *Excerpt `json:"value,omitempty" doc:"Missing if it is null."`
	Overdue  bool     `json:"overdue,omitempty"`
	Problem  string   `json:"problem,omitempty" doc:"Why this record waits although others do not."`
}

// ScheduledIDs is the argument of [CancelScheduled].
type ScheduledIDs struct {
	ScheduleName
	IDs []string `json:"ids" minItems:"1" maxItems:"1000"`
}

// Repeatable implements [Repeater]. A retry would report the records that the first attempt has cancelled as not
// pending.
func (ScheduledIDs) Repeatable() bool { return false }

// Cancelled is the result of [CancelScheduled].
type Cancelled struct {
	Cancelled  []string `json:"cancelled" doc:"The ids whose records were pending, and will now never be appended."`
	NotPending []string `json:"not_pending" doc:"The ids whose records were already appended or cancelled, or never scheduled."`
}
