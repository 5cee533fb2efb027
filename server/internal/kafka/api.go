package kafka

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/fault"
)

// requestType describes one type of request. Its file registers it.
type requestType struct {
	key      kmsg.Key
	min, max int16 // versions
	// layout has the fields of these versions. layout.go explains them.
	layout []field
	// answer answers a request. An error ends the connection.
	answer func(*session, kmsg.Request) error

	beforeLogin bool // clients that need a login may send it without one
	pipelined   bool // it does not wait for the answers to earlier appends
	streaming   bool // the client's next request usually follows at once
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
var codes = map[fault.Kind]*kerr.Error{
	fault.QuorumFailed:       kerr.NotLeaderForPartition,
	fault.Timeout:            kerr.RequestTimedOut,
	fault.NotLeader:          kerr.NotLeaderForPartition,
	fault.NotEnoughReplicas:  kerr.NotEnoughReplicas,
	fault.Overloaded:         kerr.RequestTimedOut,
	fault.InvalidRequest:     kerr.InvalidRequest,
	fault.InvalidPattern:     kerr.InvalidRegularExpression,
	fault.InvalidRecord:      kerr.InvalidRecord,
	fault.Importing:          kerr.PolicyViolation,
	fault.NoKey:              kerr.InvalidRecord,
	fault.InvalidTimestamp:   kerr.InvalidTimestamp,
	fault.Checksum:           kerr.CorruptMessage,
	fault.TooLarge:           kerr.MessageTooLarge,
	fault.OutOfRange:         kerr.OffsetOutOfRange,
	fault.UnknownTopic:       kerr.UnknownTopicOrPartition,
	fault.UnknownTopicID:     kerr.UnknownTopicID,
	fault.FencedEpoch:        kerr.FencedLeaderEpoch,
	fault.UnknownEpoch:       kerr.UnknownLeaderEpoch,
	fault.TopicExists:        kerr.TopicAlreadyExists,
	fault.InvalidTopic:       kerr.InvalidTopicException,
	fault.InvalidPartitions:  kerr.InvalidPartitions,
	fault.InvalidSetting:     kerr.InvalidConfig,
	fault.UnknownProducer:    kerr.UnknownProducerID,
	fault.ProducerFenced:     kerr.InvalidProducerEpoch,
	fault.SequenceGap:        kerr.OutOfOrderSequenceNumber,
	fault.DuplicateForgotten: kerr.DuplicateSequenceNumber,
	fault.Unauthenticated:    kerr.SaslAuthenticationFailed,
	fault.TopicForbidden:     kerr.TopicAuthorizationFailed,
	fault.GroupForbidden:     kerr.GroupAuthorizationFailed,
	fault.ClusterForbidden:   kerr.ClusterAuthorizationFailed,
	fault.InvalidUser:        kerr.InvalidRequest,
	fault.UnknownUser:        kerr.InvalidRequest,

	fault.NotCoordinator:         kerr.NotCoordinator,
	fault.CoordinatorUnavailable: kerr.CoordinatorNotAvailable,
	fault.InvalidGroup:           kerr.InvalidGroupID,
	fault.UnknownGroup:           kerr.GroupIDNotFound,
	fault.GroupNotEmpty:          kerr.NonEmptyGroup,
	fault.Subscribed:             kerr.GroupSubscribedToTopic,
	fault.GroupFull:              kerr.GroupMaxSizeReached,
	fault.InvalidSession:         kerr.InvalidSessionTimeout,
	fault.InconsistentProtocol:   kerr.InconsistentGroupProtocol,
	fault.MemberIDRequired:       kerr.MemberIDRequired,
	fault.UnknownMember:          kerr.UnknownMemberID,
	fault.InstanceFenced:         kerr.FencedInstanceID,
	fault.IllegalGeneration:      kerr.IllegalGeneration,
	fault.Rebalancing:            kerr.RebalanceInProgress,
	fault.MemberFenced:           kerr.FencedMemberEpoch,
	fault.StaleEpoch:             kerr.StaleMemberEpoch,
	fault.InstanceInUse:          kerr.UnreleasedInstanceID,
	fault.UnknownAssignor:        kerr.UnsupportedAssignor,
	fault.MetadataTooLarge:       kerr.OffsetMetadataTooLarge,
	fault.CommitTooLarge:         kerr.InvalidCommitOffsetSize,
	fault.NotLocked:              kerr.InvalidRecordState,

	fault.UnknownTransactionalID:    kerr.TransactionalIDNotFound,
	fault.InvalidTransactionTimeout: kerr.InvalidTransactionTimeout,
	fault.WrongProducerID:           kerr.InvalidProducerIDMapping,
	fault.TransactionState:          kerr.InvalidTxnState,
	fault.NotInTransaction:          kerr.InvalidTxnState,

	fault.TransactionalIDForbidden: kerr.TransactionalIDAuthorizationFailed,
}

// code returns Kafka's code for a fault, or for an error that wraps one of package kerr. For nil, it returns 0.
func code(err error) int16 {
	if err == nil {
		return 0
	}
	if own, ok := errors.AsType[*kerr.Error](err); ok {
		return own.Code
	}
	return cmp.Or(codes[fault.Of(err).Kind], kerr.KafkaStorageError).Code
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
	return code(err), new(fault.Shorten(text))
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
