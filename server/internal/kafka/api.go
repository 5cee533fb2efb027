package kafka

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/errcode"
)

// requestType describes one Kafka API, such as Produce: its supported versions, wire format and handler.
type requestType struct {
	key                    kmsg.Key
	minVersion, maxVersion int16
	// layout describes the request's fields, so that its memory use can be estimated before it is decoded.
	layout []field
	// handle handles a decoded request. If it returns an error, the connection is closed.
	handle func(*session, kmsg.Request) error

	beforeAuth      bool // allowed before the client has authenticated
	pipelined       bool // handled without waiting for the responses to earlier Produce requests
	nextRequestSoon bool // the client's next request usually follows at once
}

// supports reports whether the server handles this version of the request.
func (a *requestType) supports(version int16) bool {
	return a.minVersion <= version && version <= a.maxVersion
}

// apis holds the supported Kafka APIs by key. It is read-only after package initialization.
var apis = map[kmsg.Key]*requestType{}

// register adds a Kafka API to the supported ones. It must be called from an init function.
func register(a requestType) { apis[a.key] = &a }

// reply turns fill, which fills in a typed response, into a request handler that sends the response.
//
// Memory is already reserved for a response with about as many elements as the request. If fill builds a larger one, it
// must reserve more from s.Meter, and return the error if that fails. Kafka has no code for this error, so it closes
// the connection.
func reply[R kmsg.Request, A kmsg.Response](fill func(*session, R, A) error) func(*session, kmsg.Request) error {
	return func(s *session, r kmsg.Request) error {
		resp := r.ResponseKind().(A)
		if err := fill(s, r.(R), resp); err != nil {
			return &violation{fmt.Errorf("%s: %w", kmsg.NameForKey(resp.Key()), err)}
		}
		s.respond(resp)
		return nil
	}
}

// codes maps Zue's error kinds to Kafka's errors. Kinds that are not listed become KAFKA_STORAGE_ERROR.
var codes = map[errcode.Kind]*kerr.Error{
	errcode.QuorumFailed:       kerr.NotLeaderForPartition,
	errcode.Timeout:            kerr.RequestTimedOut,
	errcode.NotLeader:          kerr.NotLeaderForPartition,
	errcode.NotEnoughReplicas:  kerr.NotEnoughReplicas,
	errcode.Overloaded:         kerr.RequestTimedOut,
	errcode.InvalidRequest:     kerr.InvalidRequest,
	errcode.InvalidPattern:     kerr.InvalidRegularExpression,
	errcode.InvalidRecord:      kerr.InvalidRecord,
	errcode.Importing:          kerr.PolicyViolation,
	errcode.PolicyRefusal:      kerr.PolicyViolation,
	errcode.QuotaExceeded:      kerr.PolicyViolation,
	errcode.NoSchema:           kerr.InvalidRecord,
	errcode.NoKey:              kerr.InvalidRecord,
	errcode.InvalidTimestamp:   kerr.InvalidTimestamp,
	errcode.Checksum:           kerr.CorruptMessage,
	errcode.TooLarge:           kerr.MessageTooLarge,
	errcode.OutOfRange:         kerr.OffsetOutOfRange,
	errcode.UnknownTopic:       kerr.UnknownTopicOrPartition,
	errcode.UnknownTopicID:     kerr.UnknownTopicID,
	errcode.FencedEpoch:        kerr.FencedLeaderEpoch,
	errcode.UnknownEpoch:       kerr.UnknownLeaderEpoch,
	errcode.TopicExists:        kerr.TopicAlreadyExists,
	errcode.InvalidTopic:       kerr.InvalidTopicException,
	errcode.InvalidPartitions:  kerr.InvalidPartitions,
	errcode.InvalidSetting:     kerr.InvalidConfig,
	errcode.UnknownProducer:    kerr.UnknownProducerID,
	errcode.ProducerFenced:     kerr.InvalidProducerEpoch,
	errcode.SequenceGap:        kerr.OutOfOrderSequenceNumber,
	errcode.DuplicateForgotten: kerr.DuplicateSequenceNumber,
	errcode.Unauthenticated:    kerr.SaslAuthenticationFailed,
	errcode.TopicForbidden:     kerr.TopicAuthorizationFailed,
	errcode.GroupForbidden:     kerr.GroupAuthorizationFailed,
	errcode.ClusterForbidden:   kerr.ClusterAuthorizationFailed,
	errcode.InvalidUser:        kerr.InvalidRequest,
	errcode.UnknownUser:        kerr.InvalidRequest,

	errcode.NotCoordinator:         kerr.NotCoordinator,
	errcode.CoordinatorUnavailable: kerr.CoordinatorNotAvailable,
	errcode.InvalidGroup:           kerr.InvalidGroupID,
	errcode.UnknownGroup:           kerr.GroupIDNotFound,
	errcode.GroupNotEmpty:          kerr.NonEmptyGroup,
	errcode.Subscribed:             kerr.GroupSubscribedToTopic,
	errcode.GroupFull:              kerr.GroupMaxSizeReached,
	errcode.InvalidSession:         kerr.InvalidSessionTimeout,
	errcode.InconsistentProtocol:   kerr.InconsistentGroupProtocol,
	errcode.MemberIDRequired:       kerr.MemberIDRequired,
	errcode.UnknownMember:          kerr.UnknownMemberID,
	errcode.InstanceFenced:         kerr.FencedInstanceID,
	errcode.IllegalGeneration:      kerr.IllegalGeneration,
	errcode.Rebalancing:            kerr.RebalanceInProgress,
	errcode.MemberFenced:           kerr.FencedMemberEpoch,
	errcode.CommitTooOld:           kerr.UnsupportedVersion,
	errcode.StaleEpoch:             kerr.StaleMemberEpoch,
	errcode.InstanceInUse:          kerr.UnreleasedInstanceID,
	errcode.UnknownAssignor:        kerr.UnsupportedAssignor,
	errcode.MetadataTooLarge:       kerr.OffsetMetadataTooLarge,
	errcode.CommitTooLarge:         kerr.InvalidCommitOffsetSize,
	errcode.NotLocked:              kerr.InvalidRecordState,

	errcode.UnknownTransactionalID:    kerr.TransactionalIDNotFound,
	errcode.InvalidTransactionTimeout: kerr.InvalidTransactionTimeout,
	errcode.WrongProducerID:           kerr.InvalidProducerIDMapping,
	errcode.TransactionState:          kerr.InvalidTxnState,
	errcode.NotInTransaction:          kerr.InvalidTxnState,

	errcode.TransactionalIDForbidden: kerr.TransactionalIDAuthorizationFailed,
}

// errorCode returns the Kafka error code for err, which is one of Zue's errors or wraps a *kerr.Error. It returns 0 for
// nil.
func errorCode(err error) int16 {
	if err == nil {
		return 0
	}
	if own, ok := errors.AsType[*kerr.Error](err); ok {
		return own.Code
	}
	return cmp.Or(codes[errcode.Of(err).Kind], kerr.KafkaStorageError).Code
}

// codeAndMessage returns the Kafka error code and error message for err, or 0 and nil if err is nil.
func codeAndMessage(err error) (int16, *string) {
	if err == nil {
		return 0, nil
	}
	text := err.Error()
	if own, ok := errors.AsType[*kerr.Error](err); ok { // the client knows the general text of the code
		text = strings.TrimPrefix(text, own.Error()+": ")
	}
	return errorCode(err), new(errcode.Shorten(text))
}

// codeAndMessageOrEmpty returns the Kafka error code and error message for err. It is for responses in which Kafka
// sends an empty message on success instead of null.
func codeAndMessageOrEmpty(err error) (int16, *string) {
	if err == nil {
		return 0, new("")
	}
	return codeAndMessage(err)
}

// orEmpty returns *s, or "" if s is nil.
func orEmpty(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}
