package web

import (
	"errors"
	"net/http"
	"slices"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/server/internal/fault"
)

// problem is the answer to a request that has failed (RFC 9457).
type problem struct {
	Type         string         `json:"type" doc:"The kind of problem, such as urn:zue:problem:unexpected-offset."`
	Title        string         `json:"title"`
	Status       int            `json:"status"`
	Detail       string         `json:"detail"`
	MaybeApplied *bool          `json:"maybe_applied,omitempty" doc:"For all methods but GET: whether the change may have been made."`
	Ends         []partitionEnd `json:"ends,omitempty" doc:"For unexpected-offset: each partition that had an expected_offset."`
	Receipts     []string       `json:"receipts,omitempty" doc:"For invalid-receipt: the receipts that are not valid."`
}

type partitionEnd struct {
	Topic          string `json:"topic"`
	Partition      int32  `json:"partition"`
	ExpectedOffset uint64 `json:"expected_offset"`
	End            uint64 `json:"end" doc:"The offset of the partition's next record."`
}

// endsError is a fault of kind NotAtEnd with the ends.
type endsError struct {
	error
	ends []partitionEnd
}

func (e *endsError) Unwrap() error { return e.error }

// Kinds of faults that only HTTP has.
const (
	unknownPath         fault.Kind = "unknown path"
	unknownMethod       fault.Kind = "unknown method"
	unsupportedEncoding fault.Kind = "unsupported encoding"
)

// problemType is a type of problem, and the kinds of faults that have it.
type problemType struct {
	name   string
	status int
	title  string
	kinds  []fault.Kind
}

// problemTypes has the types that docs/reference/http.md lists. The last one is for all other kinds.
var problemTypes = []problemType{
	{"invalid-request", http.StatusBadRequest, "The request is malformed", []fault.Kind{fault.InvalidRequest}},
	{"unauthenticated", http.StatusUnauthorized, "A valid login is required", []fault.Kind{fault.Unauthenticated}},
	{"forbidden", http.StatusForbidden, "The request is not allowed", []fault.Kind{
		fault.TLSRequired, fault.TopicForbidden, fault.GroupForbidden, fault.TransactionalIDForbidden, fault.ClusterForbidden,
	}},
	{"not-found", http.StatusNotFound, "The path, topic, partition, group or user does not exist", []fault.Kind{
		unknownPath, fault.UnknownTopic, fault.UnknownGroup, fault.UnknownTransactionalID, fault.UnknownUser,
	}},
	{"method-not-allowed", http.StatusMethodNotAllowed, "The path does not have this method", []fault.Kind{unknownMethod}},
	{"unexpected-offset", http.StatusConflict, "A partition does not end at the expected offset", []fault.Kind{fault.NotAtEnd}},
	{"out-of-range", http.StatusConflict, "The log does not have this position", []fault.Kind{fault.OutOfRange}},
	{"topic-exists", http.StatusConflict, "The topic exists", []fault.Kind{fault.TopicExists}},
	{"group-not-empty", http.StatusConflict, "The group has members", []fault.Kind{fault.GroupNotEmpty, fault.Subscribed}},
	{"invalid-receipt", http.StatusConflict, "A receipt is not valid", []fault.Kind{fault.NotLocked}},
	{"too-large", http.StatusRequestEntityTooLarge, "The request is too large", []fault.Kind{fault.TooLarge, fault.CommitTooLarge}},
	{"unsupported-encoding", http.StatusUnsupportedMediaType, "The body is not uncompressed UTF-8", []fault.Kind{unsupportedEncoding}},
	{"refused", http.StatusUnprocessableEntity, "The request is well-formed, but breaks a rule", []fault.Kind{
		fault.InvalidRecord, fault.NoKey, fault.InvalidTimestamp, fault.InvalidTopic, fault.InvalidPartitions, fault.InvalidSetting, fault.InvalidGroup,
		fault.InvalidAcknowledgement, fault.Importing, fault.InvalidUser, fault.ChangeRefused, fault.Contradiction,
	}},
	{"unavailable", http.StatusServiceUnavailable, "The node cannot do this now", []fault.Kind{
		fault.NotLeader, fault.NotEnoughReplicas, fault.Overloaded, fault.SearchTooLong, fault.NotCoordinator, fault.CoordinatorUnavailable, fault.GroupFull,
		fault.BucketUnavailable,
	}},
	{"no-outcome", http.StatusGatewayTimeout, "The cluster has not confirmed this", []fault.Kind{fault.QuorumFailed, fault.Timeout}},
	{"disk-full", http.StatusInsufficientStorage, "The disk is full", []fault.Kind{fault.DiskFull}},
	{"server-failure", http.StatusInternalServerError, "The server has failed", nil},
}

// uncertain has the kinds of faults after which a change may have been made.
var uncertain = []fault.Kind{fault.IO, fault.QuorumFailed, fault.Timeout, fault.NotCoordinator, fault.CoordinatorUnavailable}

// problemOf returns the problem for an error. changes says that the request may be a change.
func problemOf(err error, changes bool) problem {
	f, t := fault.Of(err), &problemTypes[len(problemTypes)-1]
	if i := slices.IndexFunc(problemTypes, func(t problemType) bool { return slices.Contains(t.kinds, f.Kind) }); i >= 0 {
		t = &problemTypes[i]
	}
	p := problem{Type: "urn:zue:problem:" + t.name, Title: t.title, Status: t.status, Detail: f.Message}
	if changes {
		p.MaybeApplied = new(slices.Contains(uncertain, f.Kind) || t.status == http.StatusInternalServerError)
	}
	if e, ok := errors.AsType[*endsError](err); ok {
		p.Ends = e.ends
	}
	if e, ok := errors.AsType[*receiptsError](err); ok {
		p.Receipts = e.receipts
	}
	return p
}

// refuse replaces the answer by a problem. The answer must not have begun.
func (x *session) refuse(err error) {
	w := &x.out
	p := problemOf(err, x.request == nil || x.changes())
	w.status, w.body = p.Status, w.body[:0]
	reconnects := x.wantsStream() && x.request.Header.Get("Last-Event-ID") != ""
	if reconnects && p.Status == http.StatusServiceUnavailable { // after any other status than 200, browsers give up
		w.status = http.StatusOK
		w.beginStream()
		w.writeProblemEvent(p)
		return
	}
	w.header.Set("Content-Type", "application/problem+json")
	switch p.Status {
	case http.StatusUnauthorized:
		w.header.Set("WWW-Authenticate", `Basic realm="Zue", charset="UTF-8"`)
	case http.StatusServiceUnavailable:
		w.header.Set("Retry-After", "1")
	}
	_ = huma.DefaultJSONFormat.Marshal(w, p) // neither the type nor the response can fail
}

// changes reports whether the method of the request is one for changes.
func (x *session) changes() bool {
	return x.request.Method != http.MethodGet && x.request.Method != http.MethodHead
}
