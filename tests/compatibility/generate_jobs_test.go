//go:build upgrade

package compatibility

import (
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
)

// writeJobs writes scheduled records that have fired, were cancelled and are pending, and a share group with order by key
// in which a failed job blocks a queued one.
func (c *cluster) writeJobs() {
	c.createTopic("reminders", 1, nil)
	c.do("POST /v1/topics/reminders/schedule", nil)
	scheduled := func(id, at string) object {
		return object{"key": id, "value": id, "headers": list{
			object{"key": "zue-schedule-at", "value": at}, object{"key": "zue-schedule-key", "value": "customer"},
		}}
	}
	const past, distant = "2020-01-01T00:00:00Z", "2200-01-01T00:00:00Z"
	c.do("POST /v1/topics/reminders.zue-schedule/records", object{"records": list{
		scheduled("first", past), scheduled("second", past), scheduled("cancelled", distant), scheduled("pending", distant),
	}})
	c.do("POST /v1/topics/reminders/schedule/cancel", object{"ids": list{"cancelled"}})
	pending := step{Request: "GET /v1/topics/reminders/schedule", Response: object{
		"schedule": object{"target": "reminders", "pending": 1},
		"records":  list{object{"id": object{"text": "pending"}, "at_ms": 7258118400000, "key": object{"text": "customer"}}},
	}}
	c.awaitResponse(pending)
	c.expect(contents, pending, readAll("reminders", 0, object{"value": "first"}, object{"value": "second"}))

	require.NoError(c.t, c.admin.AlterGroup(c.t.Context(), "ordered", client.Settings{"share.order.by.key": "true"}))
	const receive = "POST /v1/queues/ordered/receive"
	request := object{"topic": "reminders", "wait": "30s"}
	c.do("POST /v1/queues/ordered/acknowledge", object{"reject": list{field(c.do(receive, request)["deliveries"].(list)[0], "receipt")}})
	c.expect(contents, step{Request: "GET /v1/queues/ordered/blocked", Response: object{
		"count": 1, "keys": list{object{"offset": 0, "key": object{"text": "customer"}, "state": "rejected"}},
	}})
	c.expect(changes,
		step{Request: "POST /v1/queues/ordered/forget", Body: object{"offset": 0}, Response: object{"jobs": object{"count": 1}}},
		step{Request: receive, Body: request, Response: object{"deliveries": list{object{"record": object{"value": "second"}}}}})
}
