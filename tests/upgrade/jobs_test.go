//go:build upgrade

package upgrade

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
)

const remindersTopic, orderedGroup, orderedResults = "reminders", "ordered-queue", "ordered-results"

// addReminders schedules records, and works them off in the order of their keys. It needs format level 4.
func (w *workload) addReminders() {
	l, _ := w.addLedger(remindersTopic, 1, nil)
	_, err := client.Call(w.t.Context(), w.admin, api.OpenSchedule, api.ScheduleName{Topic: remindersTopic})
	require.NoError(w.t, err)
	var confirmed []*write
	w.addTask("scheduled records", appender, 10, func(ctx context.Context) error {
		write := l.begin(1)
		err := w.sendToAny(ctx, request{
			method: "POST", path: "/v1/topics/" + remindersTopic + "/records", token: w.token,
			body: object{
				"schedule": object{"delay": "300ms"},
				"records":  []object{{"key": fmt.Sprint(write.id % 3), "value": l.value(write, 0)}},
			},
		})
		refusal, isRefused := errors.AsType[*problem](err)
		write.undone = isRefused && !refusal.MaybeApplied
		if err == nil {
			confirmed = append(confirmed, write)
		}
		return err
	})
	w.awaitFired = func() {
		harness.Eventually(w.t, "all scheduled records have fired", func() error {
			page, err := client.Call(w.t.Context(), w.admin, api.ListScheduled,
				api.ScheduledQuery{ScheduleName: api.ScheduleName{Topic: remindersTopic}})
			if err == nil && page.Schedule.Pending > 0 {
				err = fmt.Errorf("%+v", page.Schedule)
			}
			return err
		})
	}
	// The ledger cannot demand these records, because the responses do not have their offsets.
	w.addChecker("scheduled records", func(c *contents) error {
		confirmed = slices.DeleteFunc(confirmed, func(trimmed *write) bool { return trimmed.id < l.firstID })
		fired := countValues(c.topics[remindersTopic])
		if i := slices.IndexFunc(confirmed, func(w *write) bool { return fired[l.value(w, 0)] == 0 }); i >= 0 {
			return fmt.Errorf("write %d was scheduled, but has never fired", confirmed[i].id)
		}
		return nil
	})

	w.createTopic(orderedResults, 1, nil)
	w.addGroup(orderedGroup, remindersTopic, client.Settings{"share.order.by.key": "true", "share.record.lock.duration.ms": "5000"})
	w.addTask(orderedGroup, consumer, 20, w.workInOrder)
	w.addChecker("order by key", checkOrder)
}

// workInOrder copies some jobs to the results, atomically with their acknowledgement.
func (w *workload) workInOrder(ctx context.Context) error {
	var received struct {
		Deliveries []struct {
			Receipt string
			Record  struct{ Key, Value string }
		}
	}
	const path = "/v1/queues/" + orderedGroup
	err := w.sendToAny(ctx, request{
		method: "POST", path: path + "/receive", token: w.token,
		body: object{"topic": remindersTopic, "limit": 100, "wait": "500ms"}, result: &received,
	})
	if err != nil {
		return err
	}
	if len(received.Deliveries) == 0 {
		return errIdle
	}
	var receipts []string
	var results []object
	for _, d := range slices.Backward(received.Deliveries) { // two jobs of one key would thus be out of order
		receipts = append(receipts, d.Receipt)
		results = append(results, object{"key": d.Record.Key, "value": d.Record.Value})
	}
	body := object{"accept": receipts, "appends": []object{{"topic": orderedResults, "records": results}}}
	return w.sendToAny(ctx, request{method: "POST", path: path + "/acknowledge", token: w.token, body: body})
}

// checkOrder requires that each key has the same values in the jobs and in the results, in the same order.
func checkOrder(c *contents) error {
	byKey := func(topic string) map[string][]string {
		values := map[string][]string{}
		for _, r := range c.topics[topic] {
			values[r.key] = append(values[r.key], r.value)
		}
		return values
	}
	results := byKey(orderedResults)
	for key, jobs := range byKey(remindersTopic) {
		if !slices.Equal(jobs, results[key]) {
			return fmt.Errorf("key %q has the jobs %.10q, but the results %.10q", key, jobs, results[key])
		}
	}
	return nil
}
