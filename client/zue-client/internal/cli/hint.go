package cli

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/backup"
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
		return h + duplicateWarning(err)
	}
	op, isOpError := errors.AsType[*client.OpError](err)
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		if isOpError && op.Op == client.OpTrim && refusal.Code == wire.CodeInvalidOffset {
			return "to remove all records, use --before end"
		}
		if refusal.Code == wire.CodeChangeRefused && strings.Contains(refusal.Message, "deletion.protection=") {
			return `"zue-client topic alter" changes that setting`
		}
		if codeHints[refusal.Code] == hintCheckLog && errors.Is(err, client.ErrNotApplied) {
			// Replication failed before the record was sent, so there is no need to check the log for it.
			return codeHints[wire.CodeInsufficientISR]
		}
		return codeHints[refusal.Code]
	}
	switch {
	case errors.Is(err, api.ErrNotUTF8):
		return "check the encoding of the terminal, or of the script or file that has the value"
	case errors.Is(err, context.Canceled), errors.Is(err, client.ErrOtherCluster):
		return ""
	case errors.As(err, new(tls.RecordHeaderError)):
		return "the server does not speak TLS: leave out --tls and --tls-ca, and unset ZUE_TLS_CA"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "set --tls-ca to the CA that signed the server's certificate, and use a host name from that certificate"
	case errors.As(err, new(*net.DNSError)):
		return "check the name of the host"
	case errors.Is(err, syscall.ECONNREFUSED):
		return "check that zue-server is running on this host and port, or name other nodes with --nodes"
	case !isOpError:
		return ""
	case errors.Is(err, client.ErrProtocol):
		return "check the port: another program may be listening on it"
	case op.Op == client.OpDial:
		return "check that the host is up, and that no firewall blocks the port"
	case isTimeout(err):
		return "check that zue-server is listening on this port; if it is slow, set a longer --timeout" +
			duplicateWarning(err)
	}
	return "check that the server is still running; its log says why it closed the connection" + duplicateWarning(err)
}

// leaderError is the failure to connect to the leader that another node has named.
type leaderError struct {
	error
	address string
}

func (e *leaderError) Unwrap() error { return e.error }

// leaderProbeTimeout limits how long leaderHint tries to connect to the leader.
const leaderProbeTimeout = 2 * time.Second

// leaderHint returns a hint if err carries the leader's address and this machine cannot reach it, and "" otherwise. It
// dials the leader itself, because the client reports only the last error response, not its own failure to connect.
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
	conn, err := net.DialTimeout("tcp", address, leaderProbeTimeout)
	if err == nil {
		_ = conn.Close()
		return ""
	}
	return fmt.Sprintf("this machine cannot reach the leader at %s (%v): %s",
		Printable(address), Printable(err.Error()), health.AddressAdvice)
}

// offsetError wraps a server's invalid_offset error with the partition's valid range, so that the hint can name it.
type offsetError struct {
	error
	partition  *client.Partition
	offset     uint64 // the requested offset
	first, end uint64 // the partition's log start offset and end offset
}

func (e *offsetError) Unwrap() error { return e.error }

func (e *offsetError) hint() string {
	switch {
	case e.offset < e.first:
		return fmt.Sprintf("this record was removed by retention or a trim; the log starts at offset %d", e.first)
	case e.offset >= e.end:
		return fmt.Sprintf("committed records end before offset %d; "+
			"to wait for more, run \"zue-client consume %s --partition %d --from %[1]d --follow\"",
			e.end, e.partition.Topic(), e.partition.Index())
	}
	return "the record has arrived in the meantime; try again"
}

// AddRange adds the partition's valid range of offsets to an invalid_offset error, so that the user can be told what to
// read instead. It returns err unchanged if it is another error, or if the range cannot be fetched.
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
	bounds := usage[p.Index()]
	return &offsetError{error: err, partition: p, offset: op.Offset, first: bounds.First, end: bounds.End}
}

// duplicateWarning returns a suffix for a hint if err is from an append with an unknown outcome, because a retry could
// then store the record twice. For other errors, it returns "".
func duplicateWarning(err error) string {
	op, ok := errors.AsType[*client.OpError](err)
	if ok && op.Op == client.OpAppend && errors.Is(err, client.ErrMaybeApplied) {
		return "; before you append again, check the end of the log for the record"
	}
	return ""
}

// NeedsPermission adds the permission that a command needs to an authorization error, and returns other errors
// unchanged. The server's own message names only the describe permission, which would not be enough for the command.
func NeedsPermission(permission api.Permission, err error) error {
	if IsCode(err, wire.CodeForbidden) {
		return fmt.Errorf("this command needs the %s permission: %w", permission, err)
	}
	return err
}

// MaybeApplied wraps err so that it matches [client.ErrMaybeApplied], which leads to exit code 3. Use it when a request
// over HTTP or Kafka's protocol has failed, but may still have taken effect.
func MaybeApplied(err error) error { return maybeApplied{err} }

// maybeApplied wraps the error of a request whose outcome is unknown. It matches client.ErrMaybeApplied.
type maybeApplied struct{ error }

func (e maybeApplied) Error() string   { return "may have been applied: " + e.error.Error() }
func (e maybeApplied) Unwrap() []error { return []error{e.error, client.ErrMaybeApplied} }

const (
	// hintCheckLog says what to do about an append that could not be replicated, but may still be committed.
	hintCheckLog = "before you append again, check the end of the log for the record, and \"zue-client status\" for nodes that are down"
	// HintPermissions says what to do about a missing permission.
	HintPermissions = "\"zue-client user list\" and \"role list\" show the permissions, and an administrator can add more with \"zue-client grant\""
)

// codeHints maps the server's error codes to the advice that is printed after the error.
var codeHints = map[wire.Code]string{
	wire.CodeInvalidOffset:      "start at an offset that the log has; a follower may get the next ones a little later",
	wire.CodeRecordNotFound:     "\"zue-client consume --from\" prints the next records",
	wire.CodeNotLeader:          "start more nodes: electing a leader needs a majority. \"zue-client status\" shows which are up",
	wire.CodeInsufficientISR:    "start more nodes, and try again; \"zue-client status\" shows which are up",
	wire.CodeQuorumFailed:       hintCheckLog,
	wire.CodeReplicationTimeout: hintCheckLog,
	wire.CodeChangeRefused:      "\"zue-client status\" shows the nodes, and \"zue-client doctor\" their problems",
	wire.CodeUnknownTopic:       "\"zue-client topic list\" shows all topics, \"zue-client topic describe\" their partitions, and \"zue-client topic create\" adds a topic",
	wire.CodeTopicExists:        "\"zue-client topic describe\" shows the topic",
	wire.CodeUnknownSchema:      "\"zue-client schema list\" shows all subjects, or the versions of one",
	wire.CodeTLSRequired:        "set --tls-ca to the certificate file of the CA that signed the server's certificate",
	wire.CodeUnauthenticated: "authenticate with --user or --key-file; see \"zue-client user --help\". " +
		"For single sign-on, run \"zue-client login\" or \"zue-client logout\"",
	wire.CodeForbidden:      HintPermissions,
	wire.CodeUnknownUser:    HintPermissions,
	wire.CodeIOError:        "check the server's log and disk",
	wire.CodeInvalidMessage: "check the arguments. Otherwise, client and server may have incompatible versions; \"zue-client status\" shows the server's",
}

// IsCode reports whether err is, or wraps, an error response from the server with the given code.
func IsCode(err error, code wire.Code) bool {
	var refusal *wire.Error
	return errors.As(err, &refusal) && refusal.Code == code
}

// PartialError is returned by produce if it has failed before storing all lines of its input.
type PartialError struct {
	Err    error
	Report string // which lines are stored
}

// Unwrap returns the cause.
func (e *PartialError) Unwrap() error { return e.Err }

// Error returns the text of the cause.
func (e *PartialError) Error() string { return e.Err.Error() }
