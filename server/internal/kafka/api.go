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

// requestType describes one type of request. Its file registers it.
type requestType struct {
	key      kmsg.Key
	min, max int16 // versions
	// layout has the fields of these versions. layout.go explains them.
	layout []field
	// answer answers a request. An error ends the connection.
	answer func(*session, kmsg.Request) error

	beforeAuth bool // clients that need a login may send it without one
	pipelined  bool // it does not wait for the answers to earlier appends
	streaming  bool // the client's next request usually follows at once
}

// apis has the supported requests. It does not change after the start of the program.
var apis = map[kmsg.Key]*requestType{}

func register(a requestType) { apis[a.key] = &a }

// reply adapts a function that fills in the response to a request. The memory for a response of the request's shape is paid. A
// function with a larger response takes more from s.Meter, and returns the error, for which Kafka has no code.
func reply[R kmsg.Request, A kmsg.Response](fill func(*session, R, A) error) func(*session, kmsg.Request) error {
	return func(s *session, r kmsg.Request) error {
		a := r.ResponseKind().(A)
		if err := fill(s, r.(R), a); err != nil {
			return &violation{fmt.Errorf("%s: %w", kmsg.NameForKey(a.Key()), err)}
		}
		s.respond(a)
		return nil
	}
}

// codes has Kafka's error for each kind of fault. All other kinds are KAFKA_STORAGE_ERROR.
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

// code returns Kafka's code for a fault, or for an error that wraps one of package kerr. For nil, it returns 0.
func code(err error) int16 {
	if err == nil {
		return 0
	}
	if own, ok := errors.AsType[*kerr.Error](err); ok {
		return own.Code
	}
	return cmp.Or(codes[errcode.Of(err).Kind], kerr.KafkaStorageError).Code
}

// codeAndText is like code, and also returns the error's text, or nil.
func codeAndText(err error) (int16, *string) {
	if err == nil {
		return 0, nil
	}
	text := err.Error()
	if own, ok := errors.AsType[*kerr.Error](err); ok { // the client knows the general text of the code
		text = strings.TrimPrefix(text, own.Error()+": ")
	}
	return code(err), new(errcode.Shorten(text))
}

// codeAndTextOrEmpty is like codeAndText, for the answers in which Kafka sends an empty text with success.
func codeAndTextOrEmpty(err error) (int16, *string) {
	if err == nil {
		return 0, new("")
	}
	return codeAndText(err)
}

// orEmpty returns a nullable string of a request.
func orEmpty(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}
