package api

// AcceptLoss lets readers skip the records of a direct topic that are missing from the bucket, or damaged there. It
// requires the delete permission on the topic.
var AcceptLoss = Op[LossAcceptance, LostRecords]{
	Name:     "topic.accept-loss",
	HTTP:     "POST /v1/topics/{topic}/accept-loss",
	OnLeader: true,
	Summary:  "Give up the lost records of a direct topic, so that readers skip them",
}

// LossAcceptance is the argument of [AcceptLoss].
type LossAcceptance struct {
	TopicName
	DryRun  bool   `json:"dry_run,omitempty" doc:"Only list the lost records."`
	Records uint64 `json:"records,omitempty" doc:"The number of lost records, from a dry run. If another number is lost, nothing is given up."`
	ReadAll bool   `json:"read_all,omitempty" doc:"Download all bundles of the topic, to find damage that no consumer has run into."`
}

// LostRecords is the result of [AcceptLoss]. It does not include records that were given up earlier.
type LostRecords struct {
	Ranges     []LostRange `json:"ranges" nullable:"false" doc:"At most 1,000."`
	MoreRanges int         `json:"more_ranges,omitempty" doc:"The number of ranges that are not listed."`
	Records    uint64      `json:"records" doc:"The number of records in all ranges."`
}

// LostRange is a range of a partition's offsets whose records are lost.
type LostRange struct {
	Partition   int    `json:"partition"`
	FirstOffset uint64 `json:"first_offset"`
	LastOffset  uint64 `json:"last_offset" doc:"The last lost offset."`
}
