package web

import (
	"errors"
	"math"
	"net/http"
	"slices"
	"strconv"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/server/internal/errcode"
)

// problem is the body of an error response, in the "problem details" format of RFC 9457.
type problem struct {
	Type         string         `json:"type" doc:"The kind of problem, such as urn:zue:problem:unexpected-offset."`
	Title        string         `json:"title"`
	Status       int            `json:"status"`
	Detail       string         `json:"detail"`
	MaybeApplied *bool          `json:"maybe_applied,omitempty" doc:"For all methods but GET: whether the change may have been made."`
	Ends         []partitionEnd `json:"end_offsets,omitempty" doc:"For unexpected-offset: each partition that had an expected_offset."`
	Receipts     []string       `json:"receipts,omitempty" doc:"For invalid-receipt: the receipts that are not valid."`
}

// partitionEnd reports a partition's expected and actual end offset after a conditional append has failed.
type partitionEnd struct {
	Topic          string `json:"topic"`
	Partition      int32  `json:"partition"`
	ExpectedOffset uint64 `json:"expected_offset"`
	EndOffset      uint64 `json:"end_offset" doc:"The offset of the partition's next record."`
}

// endsError is the error of an append whose expected_offset did not match. It carries the partitions' actual end
// offsets for the response.
type endsError struct {
	error
	ends []partitionEnd
}

func (e *endsError) Unwrap() error { return e.error }

// Error kinds that occur only in the HTTP API.
const (
	unknownPath         errcode.Kind = "unknown path"
	unknownMethod       errcode.Kind = "unknown method"
	unsupportedEncoding errcode.Kind = "unsupported encoding"
	invalidFilter       errcode.Kind = "the filter does not compile"
	filterLimit         errcode.Kind = "the filter exceeds its limit"
)

// problemType defines one RFC 9457 problem type, and lists the error kinds that are reported as that type.
type problemType struct {
	name   string
	status int
	title  string
	kinds  []errcode.Kind
}

// problemTypes maps Zue's error kinds to HTTP error responses, as documented in docs/reference/http.md. The last
// element is the fallback for unlisted kinds.
var problemTypes = []problemType{
	{"invalid-request", http.StatusBadRequest, "The request is malformed", []errcode.Kind{errcode.InvalidRequest}},
	{"unauthenticated", http.StatusUnauthorized, "Valid credentials are required", []errcode.Kind{
		errcode.Unauthenticated,
	}},
	{"forbidden", http.StatusForbidden, "The request is not allowed", []errcode.Kind{
		errcode.TLSRequired, errcode.TopicForbidden, errcode.GroupForbidden, errcode.TransactionalIDForbidden,
		errcode.ClusterForbidden, errcode.SubjectForbidden,
	}},
	{"not-found", http.StatusNotFound, "The path, topic, partition, group, user or schema does not exist", []errcode.Kind{
		unknownPath, errcode.UnknownTopic, errcode.UnknownGroup, errcode.UnknownTransactionalID, errcode.UnknownUser,
		errcode.UnknownSubject, errcode.UnknownVersion, errcode.UnknownSchema, errcode.SubjectDeleted,
		errcode.VersionDeleted,
	}},
	{"method-not-allowed", http.StatusMethodNotAllowed, "The path does not have this method", []errcode.Kind{
		unknownMethod,
	}},
	{"unexpected-offset", http.StatusConflict, "A partition does not end at the expected offset", []errcode.Kind{
		errcode.NotAtEnd,
	}},
	{"out-of-range", http.StatusConflict, "The log does not have this position", []errcode.Kind{errcode.OutOfRange}},
	{"topic-exists", http.StatusConflict, "The topic exists", []errcode.Kind{errcode.TopicExists}},
	{"group-not-empty", http.StatusConflict, "The group has members", []errcode.Kind{
		errcode.GroupNotEmpty, errcode.Subscribed,
	}},
	{"invalid-receipt", http.StatusConflict, "A receipt is not valid", []errcode.Kind{errcode.NotLocked}},
	{"too-large", http.StatusRequestEntityTooLarge, "The request is too large", []errcode.Kind{
		errcode.TooLarge, errcode.CommitTooLarge,
	}},
	{"unsupported-encoding", http.StatusUnsupportedMediaType, "The body is not uncompressed UTF-8", []errcode.Kind{
		unsupportedEncoding,
	}},
	{"refused", http.StatusUnprocessableEntity, "The request is well-formed, but breaks a rule", []errcode.Kind{
		errcode.InvalidRecord, errcode.NoKey, errcode.InvalidTimestamp, errcode.InvalidTopic,
		errcode.InvalidPartitions, errcode.InvalidSetting, errcode.InvalidGroup,
		errcode.InvalidAcknowledgement, errcode.Importing, errcode.InvalidUser, errcode.ChangeRefused,
		errcode.PolicyRefusal,
		errcode.Contradiction, errcode.NoSchema, invalidFilter, filterLimit,
		errcode.SubjectNotDeleted, errcode.VersionNotDeleted, errcode.IncompatibleSchema, errcode.InvalidSchema,
		errcode.InvalidSubject, errcode.InvalidLevel, errcode.InvalidMode, errcode.SchemaTooLarge,
		errcode.SchemaReferenced, errcode.SchemaChangeRefused, errcode.RegistryFull,
	}},
	{"throttled", http.StatusTooManyRequests, "The client is over its byte rate", []errcode.Kind{errcode.Throttled}},
	{"unavailable", http.StatusServiceUnavailable, "The node cannot do this now", []errcode.Kind{
		errcode.NotLeader, errcode.NotEnoughReplicas, errcode.Overloaded, errcode.SearchTooLong,
		errcode.NotCoordinator, errcode.CoordinatorUnavailable, errcode.GroupFull,
		errcode.BucketUnavailable,
	}},
	{"no-outcome", http.StatusGatewayTimeout, "The cluster has not confirmed this", []errcode.Kind{
		errcode.QuorumFailed, errcode.Timeout,
	}},
	{"disk-full", http.StatusInsufficientStorage, "The disk is full", []errcode.Kind{errcode.DiskFull}},
	{"quota-exceeded", http.StatusInsufficientStorage, "The topics have reached their quota", []errcode.Kind{
		errcode.QuotaExceeded,
	}},
	{"server-failure", http.StatusInternalServerError, "The server has failed", nil},
}

// uncertain lists the error kinds after which it is unknown whether the requested change was applied.
var uncertain = []errcode.Kind{
	errcode.IO, errcode.QuorumFailed, errcode.Timeout, errcode.NotCoordinator, errcode.CoordinatorUnavailable,
}

// problemOf converts err to the body of an error response (RFC 9457). If isWrite is true, the body also says whether
// the write may have been applied despite the error.
func problemOf(err error, isWrite bool) problem {
	coded := errcode.Of(err)
	t := &problemTypes[len(problemTypes)-1] // the fallback
	hasKind := func(t problemType) bool { return slices.Contains(t.kinds, coded.Kind) }
	if i := slices.IndexFunc(problemTypes, hasKind); i >= 0 {
		t = &problemTypes[i]
	}
	p := problem{Type: "urn:zue:problem:" + t.name, Title: t.title, Status: t.status, Detail: coded.Message}
	if isWrite {
		p.MaybeApplied = new(slices.Contains(uncertain, coded.Kind) || t.status == http.StatusInternalServerError)
	}
	if e, ok := errors.AsType[*endsError](err); ok {
		p.Ends = e.ends
	}
	if e, ok := errors.AsType[*receiptsError](err); ok {
		p.Receipts = e.receipts
	}
	return p
}

// writeErrorResponse replaces the buffered response with an error response for err. No part of the response may have
// been sent yet.
func (x *session) writeErrorResponse(err error) {
	w := &x.out
	mayBeWrite := x.request == nil || x.isWrite() // request is nil if it could not be parsed
	p := problemOf(err, mayBeWrite)
	w.status, w.body = p.Status, w.body[:0]
	// A browser that resumes a stream of server-sent events gets a temporary error as an event, so that it tries again.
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
		if x.request.Header.Get(consoleHeader) != "" {
			w.header.Set("WWW-Authenticate", `Bearer realm="Zue"`)
		}
	case http.StatusServiceUnavailable:
		w.header.Set("Retry-After", "1")
	case http.StatusTooManyRequests:
		seconds := math.Ceil(errcode.Of(err).RetryAfter.Seconds())
		w.header.Set("Retry-After", strconv.Itoa(int(seconds)))
	}
	if x.request != nil && isRegistryPath(x.request.URL.Path) {
		x.writeRegistryError(errcode.Of(err))
		return
	}
	_ = huma.DefaultJSONFormat.Marshal(w, p) // neither the type nor the response can fail
}

// isWrite reports whether the request's method is anything other than GET or HEAD.
func (x *session) isWrite() bool {
	return x.request.Method != http.MethodGet && x.request.Method != http.MethodHead
}
