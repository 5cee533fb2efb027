package jobs_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/servertest"
)

func TestScheduleOverHTTP(t *testing.T) {
	f := start(t, 3)
	follower := servertest.NewAPI(t, f.Followers(f.Leader())[0].Address)
	follower.Want(http.StatusCreated, "POST /v1/topics", `{"name":"new","partitions":2}`)
	require.JSONEq(t, `{"offsets":[{"topic":"new.zue-schedule","partition":0,"offset":0,"id":"a","at_ms":4102444800000}]}`,
		follower.Want(http.StatusOK, "POST /v1/topics/new/records",
			`{"schedule":{"at":4102444800000,"id":"a"},"records":[{"value":"v","partition":1}]}`))

	var response struct{ Offsets []struct{ Topic, ID string } }
	require.NoError(t, json.Unmarshal([]byte(follower.Want(http.StatusOK, "POST /v1/append", `{"appends":[
		{"topic":"jobs","records":[{"value":"now"}]},
		{"topic":"jobs","schedule":{"delay":"1h"},"records":[{"value":"one"},{"value":"two"}]}]}`)), &response))
	require.Empty(t, response.Offsets[0].ID)
	pending := f.list("").Records
	require.Equal(t, []string{pending[0].ID.Text, pending[1].ID.Text}, []string{response.Offsets[1].ID, response.Offsets[2].ID})

	// A job schedules its follow-up only if its acknowledgement succeeds.
	var got struct{ Deliveries []struct{ Receipt string } }
	require.NoError(t, json.Unmarshal([]byte(follower.Want(http.StatusOK, "POST /v1/queues/g/receive",
		`{"topic":"jobs","wait":"1m"}`)), &got))
	ack := func(more string) string {
		return fmt.Sprintf(`{"accept":[%q],"appends":[{"topic":"jobs","schedule":{"delay":"2h"},"records":[{"value":"next"%s}]}]}`,
			got.Deliveries[0].Receipt, more)
	}
	follower.Want(http.StatusUnprocessableEntity, "POST /v1/queues/g/acknowledge", ack(`,"partition":7`))
	require.Contains(t, follower.Want(http.StatusOK, "POST /v1/queues/g/acknowledge", ack("")), `"id":"`)
	follower.Want(http.StatusConflict, "POST /v1/queues/g/acknowledge", ack(""))

	for members, want := range map[string]string{
		`"schedule":{}`: "needs either",
		`"schedule":{"delay":"1h","at":"2100-01-01T00:00Z"}`: "needs either",
		`"schedule":{"at":"2100-01-01 10:00"}`:               "zone",
		`"schedule":{"at":"10m"}`:                            "is a duration",
		`"schedule":{"at":4102444800}`:                       "seconds since 1970",
		`"schedule":{"delay":"-1h"}`:                         "-1h",
		`"schedule":{"delay":"100000d"}`:                     "between the years",
		`"schedule":{"delay":"1h","id":"x"}`:                 "names one record",
		`"schedule":{"delay":"1h"},"expected_offset":1`:      "cannot be combined",
		`"schedule":{"delay":"1h"},"partition":1`:            "partition",
	} {
		require.Contains(t, follower.Want(http.StatusUnprocessableEntity, "POST /v1/append",
			`{"appends":[{"topic":"jobs",`+members+`,"records":[{"value":"a"},{"value":"b"}]}]}`), want, members)
	}
	require.Equal(t, 3, f.list("").Schedule.Pending)
	f.pass(3 * time.Hour)
	f.awaitFired("now", "one", "two", "next")
}
