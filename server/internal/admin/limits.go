package admin

import (
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/limit"
)

// limitsStatus returns how often each limit was reached.
func (mo *Monitor) limitsStatus() (all []api.LimitStatus) {
	const raise = ": look for a client that misbehaves, or raise --max-memory"
	l, reached := mo.broker.Limits, &mo.broker.Limits.Reached
	for _, row := range []struct {
		name    string
		counter *limit.Counter
		problem string
	}{
		{"request_memory", &l.Requests.Delayed, "requests have waited for memory" + raise},
		{"slow_request", &l.Requests.Evicted, "slow requests were ended, because others needed their memory" + raise},
		{
			"unread_responses",
			&reached.Unread,
			"connections were closed, because there was no memory for their unread responses" + raise,
		},
		{"request_size", &l.Requests.TooLarge, "requests were refused, because they need too much memory" + raise},
		{
			"append_memory",
			&l.Appends.Delayed,
			"appends have waited for earlier ones: the disks or the network between the nodes are at their limit",
		},
		{
			"connections",
			&reached.Connections,
			"connections were refused: " +
				"look for a client that does not close them, or raise --max-connections and ulimit -n",
		},
		{
			"busy_user",
			&reached.Busy,
			"requests have waited for other slow requests of their user, or were refused: " +
				"look for a client that floods the server",
		},
		{
			"direct_memory",
			&reached.Direct,
			"writes to direct topics have waited for memory: check the speed of the bucket, or raise --max-memory",
		},
		{"group_memory", &reached.Members, "members of consumer groups were refused" + raise},
		{
			"offset_memory",
			&reached.Offsets,
			"commits of offsets were refused: delete unused consumer groups, or raise --max-memory",
		},
		{
			"unused_offsets",
			&reached.StaleOffsets,
			"offsets that were unused for over 7 days were deleted to free memory, and the server's log names " +
				"their groups: delete the groups that you no longer need, or raise --max-memory",
		},
		{
			"prefix_quota",
			&reached.PrefixQuota,
			`appends were refused, because their topics have reached the quota of a prefix: "zue-client quota list" ` +
				"shows which; raise the quota, or remove records",
		},
		{
			"transaction_memory",
			&reached.Transactions,
			"idle transactional ids have expired early, or transactions were refused" + raise,
		},
		{
			"aborted_transactions",
			&reached.Aborted,
			"transactions were refused until all nodes have removed aborted ones: start or remove a node that is down",
		},
		{
			"fetch_sessions",
			&reached.Sessions,
			"fetch sessions were refused, so consumers send all their partitions in each request" + raise,
		},
		{
			"schemas",
			&reached.Schemas,
			"new schemas were refused" + raise,
		},
		{"scheduled_records", &reached.Scheduled, "scheduled records were refused, because too many are pending" + raise},
		{
			"partitions",
			&reached.Partitions,
			"new partitions were refused: delete unused topics, or raise --max-partitions",
		},
		{
			"producers",
			&reached.Producers,
			"active idempotent producers were forgotten, so their retries can be stored twice: " +
				"use fewer producers for each partition",
		},
		{
			"panic",
			&reached.Panics,
			"requests have ended with a panic: please report this bug, with the stack in the server's log",
		},
	} {
		count, ago := row.counter.Load()
		st := api.LimitStatus{Name: row.name, Count: count, SecondsAgo: ago.Seconds()}
		if count > 0 {
			st.Problem = row.problem
		}
		all = append(all, st)
	}
	return all
}
