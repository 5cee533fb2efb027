package servertest

import (
	"fmt"
	"net/http"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// ResetGroup moves a consumer group to a position in a topic, and creates the group if necessary.
func (a *API) ResetGroup(group, topic, to string) {
	a.T.Helper()
	a.Want(http.StatusOK, "POST /v1/groups/"+group+"/reset",
		fmt.Sprintf(`{"topic":%q,"to":%q,"create":true}`, topic, to))
}

// ListedGroup returns the first group in a list.
func (a *API) ListedGroup(query string) api.GroupSummary {
	a.T.Helper()
	return GetJSON[api.GroupList](a, "/v1/groups"+query).Groups[0]
}

// Job is a delivery of the HTTP API.
type Job struct {
	Receipt string
	Count   int `json:"delivery_count"`
	Record  Record
}

// Receive gets up to limit records of a topic for the group "g", which begins at the start.
func (a *API) Receive(topic string, limit int, wait string) []Job {
	a.T.Helper()
	body := fmt.Sprintf(`{"topic":%q,"limit":%d,"wait":%q,"from":"start"}`, topic, limit, wait)
	return Decoded[struct{ Deliveries []Job }](a.T, a.Want(http.StatusOK, "POST /v1/queues/g/receive", body)).Deliveries
}

// Settle sends an outcome for jobs of the group "g". more has further members of the body.
func (a *API) Settle(status int, outcome, more string, jobs ...Job) string {
	a.T.Helper()
	var receipts []string
	for _, j := range jobs {
		receipts = append(receipts, `"`+j.Receipt+`"`)
	}
	return a.Want(status, "POST /v1/queues/g/acknowledge",
		fmt.Sprintf(`{%q:[%s]%s}`, outcome, strings.Join(receipts, ","), more))
}

// ShownJobs returns the value and the delivery count of each job.
func ShownJobs(jobs []Job) (all []string) {
	for _, j := range jobs {
		all = append(all, fmt.Sprint(j.Record.Value, "#", j.Count))
	}
	return all
}
