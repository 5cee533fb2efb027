package api

// ListFailedJobs lists the records (jobs) on which a share group has given up. It requires the describe permission on
// the group, and omits topics that the user may not describe.
var ListFailedJobs = Op[JobQuery, FailedJobs]{
	Name: "queue.failed", HTTP: "GET /v1/queues/{group}/failed", OnLeader: true,
	Summary: "List the dropped and dead-lettered jobs of a share group",
}

// RedriveJobs makes a share group deliver the records on which it had given up again. It requires the read permission
// on the group and on the topics. After an error, some partitions may already have been redriven.
var RedriveJobs = Op[JobQuery, FailedJobs]{
	Name: "queue.redrive", HTTP: "POST /v1/queues/{group}/redrive", OnLeader: true,
	Summary: "Deliver the failed jobs of a share group again",
}

// ForgetJobs removes records from a share group's list of failed jobs, so that they can no longer be redelivered. It
// has the same permissions and errors as [RedriveJobs].
var ForgetJobs = Op[JobsToForget, FailedJobs]{
	Name: "queue.forget", HTTP: "POST /v1/queues/{group}/forget", OnLeader: true,
	Summary: "Remove the dropped jobs from the failed jobs of a share group",
}

// JobQuery selects a share group's failed jobs: the records that it has given up delivering.
type JobQuery struct {
	Group string `json:"group" alias:"name" minLength:"1" maxLength:"1024" example:"billing"`
	Topic string `json:"topic,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the jobs of this topic."`

	Partition *int32  `json:"partition,omitempty" minimum:"0" maximum:"9999" doc:"Only the jobs of this partition."`
	Offset    *uint64 `json:"offset,omitempty" maximum:"9007199254740991" doc:"Only the job at this offset, with or without a dead letter. If several partitions have such a job, the request must name one."`
}

// Repeatable implements [Repeater]. A retry is not safe, because its result would omit the jobs that the first attempt
// has already handled.
func (JobQuery) Repeatable() bool { return false }

// JobsToForget is the argument of [ForgetJobs]. By default, it selects only the failed records that the share group
// dropped without writing them to a dead-letter topic.
type JobsToForget struct {
	JobQuery
	DeadLettered bool `json:"dead_lettered,omitempty" doc:"Also forget the jobs that have dead letters, so that no redrive delivers them."`
}

// FailedJobs describes records (jobs) on which a share group has given up. It is the result of [ListFailedJobs],
// [RedriveJobs] and [ForgetJobs].
type FailedJobs struct {
	Jobs      JobList `json:"jobs" doc:"The jobs that have failed, or that the request has redriven or forgotten."`
	Removed   JobList `json:"removed,omitzero" required:"false" doc:"The jobs that a redrive has left out, because their records were removed."`
	Unlisted  uint64  `json:"unlisted" doc:"Number of older failed jobs whose offsets the group had no memory to keep."`
	Unwritten int     `json:"unwritten_dead_letters,omitempty" doc:"Number of failed jobs that are not listed yet, because they wait for their dead letters."`
}

// JobList holds the offsets of a share group's failed records, by partition.
type JobList struct {
	Count      uint64          `json:"count" doc:"Number of jobs. If they have more than about 50,000 ranges, it includes jobs that are not shown."`
	Partitions []PartitionJobs `json:"partitions,omitempty"`
}

// PartitionJobs holds the offsets of a share group's failed records in one partition.
type PartitionJobs struct {
	Topic     string     `json:"topic"`
	Partition int32      `json:"partition"`
	Ranges    []JobRange `json:"ranges"`
}

// JobRange is an inclusive range of offsets whose records have failed in the same way in a share group.
type JobRange struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
	State string `json:"state" enum:"dead-lettered,rejected,exhausted,expired,delayed" doc:"In the states rejected, exhausted and expired, the jobs were dropped. Only a forget of one job returns delayed, if that job was waiting for a retry."`
}
