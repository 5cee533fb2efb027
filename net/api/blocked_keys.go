package api

// ListBlockedKeys lists the keys whose jobs wait for an earlier job, in a share group with order by key. It requires the
// describe permission on the group, and omits topics that the user may not describe.
var ListBlockedKeys = Op[GroupName, BlockedKeys]{
	Name: "queue.blocked", HTTP: "GET /v1/queues/{group}/blocked", OnLeader: true,
	Summary: "List the blocked keys of a share group with order by key",
}

// BlockedKeys is the result of [ListBlockedKeys].
type BlockedKeys struct {
	Ordered bool         `json:"ordered" doc:"The group has share.order.by.key=true."`
	Count   int          `json:"count" doc:"Number of keys that a failed job blocks, until it is redriven or forgotten."`
	Full    bool         `json:"full,omitempty" doc:"So many jobs wait in a partition that its later jobs wait too, whatever their keys."`
	Keys    []BlockedKey `json:"keys" doc:"Up to 100 jobs that hold up their keys: first the failed ones, then those for which the most jobs wait."`
}

// BlockedKey describes the job for which the later jobs of a key wait.
type BlockedKey struct {
	Topic     string   `json:"topic"`
	Partition int32    `json:"partition"`
	Offset    uint64   `json:"offset"`
	Key       *Excerpt `json:"key,omitempty" doc:"Missing if the user may not read the topic, or the record was removed."`
	State     string   `json:"state" enum:"rejected,exhausted,dead-lettered,dead,retrying,running" doc:"In all states but retrying and running, the job has failed. dead: its dead letter is not written yet."`
	Waiting   int      `json:"waiting" doc:"Number of the key's later jobs, as far as the group has read them."`
}
