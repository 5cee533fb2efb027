package api

// GroupStatus says in a word how a group is doing. docs/guides/groups.md explains the values to users.
type GroupStatus string

// The statuses of a group, from the best to the worst.
const (
	GroupUpToDate       GroupStatus = "up_to_date"
	GroupKeepingUp      GroupStatus = "keeping_up"
	GroupWorking        GroupStatus = "working"
	GroupCatchingUp     GroupStatus = "catching_up"
	GroupUnknown        GroupStatus = "unknown"
	GroupWaitingToRetry GroupStatus = "waiting_to_retry"
	GroupBehind         GroupStatus = "behind"
	GroupFallingBehind  GroupStatus = "falling_behind"
	GroupNoCommits      GroupStatus = "no_commits"
	GroupFailedJobs     GroupStatus = "failed_jobs"
	GroupStopped        GroupStatus = "stopped"
	GroupStalled        GroupStatus = "stalled"
	GroupBlockedKeys    GroupStatus = "blocked_keys"
	GroupBlocked        GroupStatus = "blocked"
	GroupLostRecords    GroupStatus = "lost_records"
)

// GroupHealth is the leader's judgement of a group, from the topics that the user may describe. A leader of a release
// without format level 4 leaves it empty.
type GroupHealth struct {
	Status   GroupStatus `json:"status,omitempty" enum:"up_to_date,keeping_up,working,catching_up,unknown,waiting_to_retry,behind,falling_behind,no_commits,failed_jobs,stopped,stalled,blocked_keys,blocked,lost_records" doc:"The worst status that applies."`
	Problems []string    `json:"problems,omitempty" doc:"What zue-client doctor reports about the group."`

	Blocked               uint64 `json:"blocked,omitempty" doc:"The records that open transactions hold back from the group."`
	Lost                  uint64 `json:"lost,omitempty" doc:"The records that were removed before a consumer group read them."`
	UncommittedPartitions int    `json:"uncommitted_partitions,omitempty" doc:"The partitions of the group's topics that have had records, but no offset of the group. The lag leaves them out."`
	FailingJobs           int    `json:"failing_jobs,omitempty" doc:"The jobs that have failed at least 5 times, and that a share group retries without a limit."`
	UnwrittenDeadLetters  int    `json:"unwritten_dead_letters,omitempty" doc:"The failed jobs that wait for their dead letters."`
}
