package api

// ListFailedJobs needs the permission describe on the group. It leaves out the topics that the user may not describe.
var ListFailedJobs = Op[JobQuery, FailedJobs]{
	Name: "queue.failed", HTTP: "GET /v1/queues/{group}/failed", OnLeader: true,
	Summary: "List the dropped and dead-lettered jobs of a share group",
}

// RedriveJobs needs the permission read on the group and on the topics. After an error, some partitions may have been redriven.
var RedriveJobs = Op[JobQuery, FailedJobs]{
	Name: "queue.redrive", HTTP: "POST /v1/queues/{group}/redrive", OnLeader: true,
	Summary: "Deliver the failed jobs of a share group again",
}

// ForgetJobs has the same permissions and errors as [RedriveJobs].
var ForgetJobs = Op[JobsToForget, FailedJobs]{
	Name: "queue.forget", HTTP: "POST /v1/queues/{group}/forget", OnLeader: true,
	Summary: "Remove the dropped jobs from the failed jobs of a share group",
}

// JobQuery selects the failed jobs of a share group.
type JobQuery struct {
	Group string `json:"group" minLength:"1" maxLength:"1024" example:"billing"`
	Topic string `json:"topic,omitempty" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the jobs of this topic."`
}

// Repeatable implements [Repeater]: the result of a repeated change would leave out the jobs of the first attempt.
func (JobQuery) Repeatable() bool { return false }

// JobsToForget selects the dropped jobs of a share group.
type JobsToForget struct {
	JobQuery
	DeadLettered bool `json:"dead_lettered,omitempty" doc:"Also forget the jobs that have dead letters, so that no redrive delivers them."`
}

// FailedJobs is the result of the requests about failed jobs.
type FailedJobs struct {
	Jobs      JobList `json:"jobs" doc:"The jobs that have failed, or that the request has redriven or forgotten."`
	Removed   JobList `json:"removed,omitzero" required:"false" doc:"The jobs that a redrive has left out, because their records were removed."`
	Unlisted  uint64  `json:"unlisted" doc:"Number of older failed jobs whose offsets the group had no memory to keep."`
	Unwritten int     `json:"unwritten_dead_letters,omitempty" doc:"Number of failed jobs that are not listed yet, because they wait for their dead letters."`
}

// JobList has the offsets of failed jobs.
type JobList struct {
	Count      uint64          `json:"count" doc:"Number of jobs. If they have more than about 50,000 ranges, it includes jobs that are not shown."`
	Partitions []PartitionJobs `json:"partitions,omitempty"`
}

// PartitionJobs has failed jobs of one partition.
type PartitionJobs struct {
	Topic     string     `json:"topic"`
	Partition int32      `json:"partition"`
	Ranges    []JobRange `json:"ranges"`
}

// JobRange has consecutive jobs that have failed in the same way.
type JobRange struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
	State string `json:"state" enum:"dead-lettered,rejected,exhausted,expired" doc:"In each state but dead-lettered, the jobs were dropped."`
}
