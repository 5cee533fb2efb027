package cli

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/backup"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// hint returns what the user can do about an error, or "".
func hint(err error) string {
	if offset, ok := errors.AsType[*offsetError](err); ok {
		return offset.hint()
	}
	if errors.As(err, new(*backup.DamageError)) {
		return "the node repairs the damage if another node has a copy; run the command again, or back up another node"
	}
	if h := leaderHint(err); h != "" {
		return h + maybeHint(err)
	}
	op, known := errors.AsType[*client.OpError](err)
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		if known && op.Op == client.OpTrim && refusal.Code == wire.CodeInvalidOffset {
			return "to remove all records, use --before end"
		}
		if codeHints[refusal.Code] == hintCheckLog && errors.Is(err, client.ErrNotApplied) { // only the request for a producer id has failed
			return codeHints[wire.CodeInsufficientISR]
		}
		return codeHints[refusal.Code]
	}
	switch {
	case errors.Is(err, context.Canceled), errors.Is(err, client.ErrOtherCluster):
		return ""
	case errors.As(err, new(tls.RecordHeaderError)):
		return "the server does not speak TLS: leave out --tls and --tls-ca, and unset ZUE_TLS_CA"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "set --tls-ca to the authority that has signed the server's certificate, and use a host that the certificate names"
	case errors.As(err, new(*net.DNSError)):
		return "check the name of the host"
	case errors.Is(err, syscall.ECONNREFUSED):
		return "check that zue-server is running on this host and port, or name other nodes with --nodes"
	case !known:
		return ""
	case errors.Is(err, client.ErrProtocol):
		return "check the port: another program may be listening on it"
	case op.Op == client.OpDial:
		return "check that the host is up, and that no firewall blocks the port"
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, client.ErrStalled), errors.Is(err, os.ErrDeadlineExceeded):
		return "check that zue-server is listening on this port; if it is slow, set a longer --timeout" + maybeHint(err)
	}
	return "check that the server is still running; its log says why it closed the connection" + maybeHint(err)
}

// leaderError is the failure to connect to the leader that another node has named.
type leaderError struct {
	error
	address string
}

func (e *leaderError) Unwrap() error { return e.error }

// leaderProbe limits how long leaderHint tries to reach the leader.
const leaderProbe = 2 * time.Second

// leaderHint returns a hint if a node has named the leader, and this machine cannot reach it. It dials the leader itself,
// because the client reports only the last refusal, and not its failure to connect.
func leaderHint(err error) string {
	address := ""
	if failed, ok := errors.AsType[*leaderError](err); ok {
		address = failed.address
	} else if op, ok := errors.AsType[*client.OpError](err); ok {
		address = op.Leader
	}
	if address == "" {
		return ""
	}
	conn, err := net.DialTimeout("tcp", address, leaderProbe)
	if err == nil {
		_ = conn.Close()
		return ""
	}
	return fmt.Sprintf("this machine cannot reach the leader at %s (%v): %s", Printable(address), Printable(err.Error()), health.AddressAdvice)
}

// offsetError is an invalid_offset error of a server, with the offsets that its log has.
type offsetError struct {
	error
	partition  *client.Partition
	offset     uint64 // the invalid one
	first, end uint64 // the partition has offsets from first to before end
}

func (e *offsetError) Unwrap() error { return e.error }

func (e *offsetError) hint() string {
	switch {
	case e.offset < e.first:
		return fmt.Sprintf("retention has removed this record; the log starts at offset %d", e.first)
	case e.offset >= e.end:
		return fmt.Sprintf("committed records end before offset %d; to wait for more, run \"zue-client consume %s --partition %d --from %[1]d --follow\"",
			e.end, e.partition.Topic(), e.partition.Index())
	}
	return "the record has arrived in the meantime; try again"
}

// AddRange asks the server for the offsets of a partition, and adds them to an invalid_offset error. It returns other
// errors unchanged.
func AddRange(ctx context.Context, c *client.Client, p *client.Partition, err error) error {
	var op *client.OpError
	if !IsCode(err, wire.CodeInvalidOffset) || !errors.As(err, &op) {
		return err
	}
	topic, failed := c.Topic(ctx, p.Topic())
	if failed != nil {
		return err
	}
	usage, failed := topic.Usage(ctx)
	if failed != nil {
		return err
	}
	return &offsetError{error: err, partition: p, offset: op.Offset, first: usage[p.Index()].First, end: usage[p.Index()].End}
}

func maybeHint(err error) string {
	if op, ok := errors.AsType[*client.OpError](err); ok && op.Op == client.OpAppend && errors.Is(err, client.ErrMaybeApplied) {
		return "; before you append again, check the end of the log for the record"
	}
	return ""
}

// NeedsPermission names the right that a command needs. The server's refusal names only the right describe, which would not suffice.
func NeedsPermission(right api.Permission, err error) error {
	if IsCode(err, wire.CodeForbidden) {
		return fmt.Errorf("this command needs the right %s: %w", right, err)
	}
	return err
}

// MaybeApplied marks the error of a change over HTTP or in Kafka's protocol that may have been applied.
func MaybeApplied(err error) error { return maybeApplied{err} }

type maybeApplied struct{ error }

func (e maybeApplied) Error() string   { return "may have been applied: " + e.error.Error() }
func (e maybeApplied) Unwrap() []error { return []error{e.error, client.ErrMaybeApplied} }

const (
	hintCheckLog = "before you append again, check the end of the log for the record, and \"zue-client status\" for nodes that are down"
	// HintPermissions says what to do about a missing permission.
	HintPermissions = "\"zue-client user list\" shows the rights, and an administrator can add some with \"zue-client grant\""
)

// codeHints has the hints for the errors of a server.
var codeHints = map[wire.Code]string{
	wire.CodeInvalidOffset:      "start at an offset that the log has; a follower may get the next ones a little later",
	wire.CodeRecordNotFound:     "\"zue-client consume --from\" prints the next records",
	wire.CodeNotLeader:          "start more nodes: a leader needs most of them. \"zue-client status\" shows which are up",
	wire.CodeInsufficientISR:    "start more nodes, and try again; \"zue-client status\" shows which are up",
	wire.CodeQuorumFailed:       hintCheckLog,
	wire.CodeReplicationTimeout: hintCheckLog,
	wire.CodeChangeRefused:      "\"zue-client status\" shows the nodes, and \"zue-client doctor\" their problems",
	wire.CodeUnknownTopic:       "\"zue-client topic list\" shows all topics, \"zue-client topic describe\" their partitions, and \"zue-client topic create\" adds a topic",
	wire.CodeTopicExists:        "\"zue-client topic describe\" shows the topic",
	wire.CodeTLSRequired:        "set --tls-ca to the file with the certificate of the server's authority",
	wire.CodeUnauthenticated:    "--user or --key-file logs in; \"zue-client user --help\" says more",
	wire.CodeForbidden:          HintPermissions,
	wire.CodeUnknownUser:        HintPermissions,
	wire.CodeIOError:            "check the server's log and disk",
	wire.CodeInvalidMessage:     "check the arguments. Otherwise, client and server may have incompatible versions; \"zue-client status\" shows the server's",
}

// IsCode reports whether the server has refused a request with a code.
func IsCode(err error, code wire.Code) bool {
	var refusal *wire.Error
	return errors.As(err, &refusal) && refusal.Code == code
}

// PartialError is the error if not all lines of the input are stored.
type PartialError struct {
	Err    error
	Report string // which lines are stored
}

// Unwrap returns the cause.
func (e *PartialError) Unwrap() error { return e.Err }

// Error returns the text of the cause.
func (e *PartialError) Error() string { return e.Err.Error() }
