package api

import "time"

// ListSlowRequests returns the latest slow requests of all nodes. It requires the permission to monitor the cluster,
// because the result names the users, topics and groups of all teams. It works without a leader.
var ListSlowRequests = Op[None, SlowRequests]{
	Name:      "cluster.slow-requests",
	HTTP:      "GET /v1/cluster/slow-requests",
	AboutNode: true,
	Summary:   "List the latest slow requests of all nodes, with their causes",
}

// SlowRequests is the result of [ListSlowRequests].
type SlowRequests struct {
	Requests []SlowRequest `json:"requests" nullable:"false" doc:"The newest comes first."`
	Nodes    []SlowNode    `json:"nodes" nullable:"false"`
}

// SlowNode says how complete a node's part of [SlowRequests] is.
type SlowNode struct {
	Node            uint16  `json:"node"`
	Error           string  `json:"error,omitempty" doc:"Why the requests of this node are missing. The numbers are then unknown."`
	ThresholdMillis float64 `json:"threshold_ms" doc:"A request is slow from this time on."`
	Total           uint64  `json:"total" doc:"The number of slow requests since the node started."`
	LeftOut         uint64  `json:"left_out" doc:"How many of them the node has only counted, because they came too fast."`
}

// SlowRequest describes a request that took long. The times of the causes add up to TotalMillis.
type SlowRequest struct {
	Time time.Time `json:"time" doc:"When the request ended."`
	Node uint16    `json:"node"`

	SlowClient

	Protocol string `json:"protocol" doc:"kafka, zue, http, or forwarded for a request that another node has passed on."`
	Request  string `json:"request" doc:"The type of the request, such as Produce."`
	Topic    string `json:"topic,omitempty" doc:"The first topic of the request."`
	Group    string `json:"group,omitempty"`

	TotalMillis float64   `json:"total_ms" doc:"Without the time that a long poll has waited on purpose."`
	Cause       string    `json:"cause" doc:"The member of causes_ms with the most time."`
	Causes      SlowTimes `json:"causes_ms"`
}

// SlowClient identifies the sender of a [SlowRequest].
type SlowClient struct {
	User        string `json:"user,omitempty"`
	Address     string `json:"address,omitempty"`
	ClientID    string `json:"client_id,omitempty" doc:"The id of a Kafka client, or else the name of the client's software."`
	Traceparent string `json:"traceparent,omitempty" doc:"The W3C traceparent header of an HTTP request."`
}

// SlowTimes says for how many milliseconds a [SlowRequest] has waited for each cause.
type SlowTimes struct {
	Queue     float64 `json:"queue" doc:"For memory, for a limit on concurrent requests, or behind earlier requests."`
	Quota     float64 `json:"quota" doc:"For the user's byte rate."`
	Disk      float64 `json:"disk" doc:"For this node's disk to write and sync."`
	Followers float64 `json:"followers" doc:"For the followers, after this node's own sync."`
	Leader    float64 `json:"leader" doc:"For another node that leads, or for an election."`
	Bucket    float64 `json:"bucket" doc:"For an upload or a download."`
	Client    float64 `json:"client" doc:"For the client to send the request or to read the response."`
	Unknown   float64 `json:"unknown" doc:"The rest, such as computing, or reading from the disk."`
}

// SlowCause is one member of [SlowTimes].
type SlowCause struct {
	Name   string
	Millis float64
}

// List returns the members of t with their names in JSON.
func (t SlowTimes) List() []SlowCause {
	return []SlowCause{
		{"queue", t.Queue}, {"quota", t.Quota}, {"disk", t.Disk}, {"followers", t.Followers}, {"leader", t.Leader},
		{"bucket", t.Bucket}, {"client", t.Client}, {"unknown", t.Unknown},
	}
}
