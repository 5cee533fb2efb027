package work

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

// maxOutputBytes limits the output of a job with --output. An acknowledgement cannot append more.
const maxOutputBytes = 5 << 20

// handler does the work of a job: it runs a command or calls a webhook. Its methods may be called concurrently.
type handler interface {
	// handle returns nil if the job is done, and writes the job's result to output, unless output is nil. An error is
	// an ordinary failure, unless it has one of the types below.
	handle(j *job, output io.Writer) error
	// name returns "the command" or "the webhook".
	name() string
	// howToReject completes the advice "make it reject bad jobs with".
	howToReject() string
}

type (
	// rejectionError says that the handler has rejected its job for good.
	rejectionError struct{ error }
	// permanentError marks a job failure that waiting will not fix, such as a missing program or too much output.
	permanentError struct{ error }
	// outageError marks a failure for which the job is not to blame, such as a webhook that is down.
	outageError struct{ error }
	// fatalError says that the handler cannot run any job, so that the worker must stop.
	fatalError struct{ error }
)

// job is one delivery of a record from a share group to this worker.
type job struct {
	recordtext.Record
	receipt      string        // the token that identifies this delivery in an acknowledgement
	deliveries   int           // the delivery count, starting at 1
	lastAttempt  bool          // the group gives up on the record if this delivery fails
	unlimited    bool          // the group has no delivery limit
	lockDuration time.Duration // how long the record stays locked without a renewal
	backoff      time.Duration // the group's delay after a first failure
	retryAfter   time.Duration // the delay that the handler has asked for, or 0

	recordJSON json.RawMessage // the record as the server has sent it
}

func (j *job) String() string {
	return fmt.Sprintf("offset %d of %s/%d", j.Offset, j.Topic, j.Partition)
}

// run gives a job to the handler, and acknowledges the job according to the result. It returns an error, which stops
// the worker, only if later jobs would probably fail in the same way. Canceling ctx does not interrupt the handler, but
// limits the retries of the acknowledgement.
func (w *queueWorker) run(ctx context.Context, j *job) error {
	renewing, stopRenewing := context.WithCancel(context.WithoutCancel(ctx))
	var renewer sync.WaitGroup
	var handled atomic.Bool
	// Renew the record's lock until the acknowledgement is sent, which can take long if the server's disk is full.
	renewer.Go(func() { w.renew(renewing, j, &handled) })
	defer renewer.Wait()
	defer stopRenewing()
	output, err := w.handle(j)
	handled.Store(true)

	switch {
	case err == nil:
		return w.accept(ctx, j, output)
	case errors.As(err, new(fatalError)):
		return w.abandon(ctx, j, err)
	case errors.As(err, new(rejectionError)):
		w.guard.succeed() // a deliberate rejection shows that the handler works
		w.app.Warn("%v: %v: rejecting the record", j, err)
		return w.acknowledge(ctx, j, "reject", nil)
	}
	return w.handleFailure(ctx, j, err)
}

// handle gives a job to the handler, and returns the output that belongs in the --output topic.
func (w *queueWorker) handle(j *job) ([]byte, error) {
	if w.decode {
		if err := j.decode(); err != nil {
			return nil, err
		}
	}
	if w.output == "" {
		return nil, w.handler.handle(j, nil)
	}
	var output limitedBuffer
	if err := w.handler.handle(j, &output); err != nil {
		return nil, err
	}
	if output.exceeded {
		tooLong := fmt.Errorf("%s's output must be at most %s", w.handler.name(), units.ExactSize(maxOutputBytes))
		return nil, permanentError{tooLong}
	}
	return output.bytes, nil
}

// decode takes the JSON of the key and the value from the server's response. It fails unless the value is null or is
// available as JSON. A key that does not match a schema stays as it is, because binary keys, such as integers, often
// look like the wire format.
func (j *job) decode() error {
	var members struct {
		Key        json.RawMessage `json:"key_decoded"`
		KeyError   string          `json:"key_decode_error"`
		Value      json.RawMessage `json:"value_decoded"`
		ValueError string          `json:"value_decode_error"`
		SchemaID   int32           `json:"value_schema_id"`
		Message    string          `json:"value_message"`
	}
	if err := json.Unmarshal(j.recordJSON, &members); err != nil {
		return fmt.Errorf("parse a record in the server's response: %w", err)
	}
	for _, reason := range []string{members.KeyError, members.ValueError} {
		if strings.HasPrefix(reason, "temporary failure") {
			return outageError{fmt.Errorf("decode the record: %s", reason)}
		}
	}
	switch {
	case members.ValueError != "":
		return fmt.Errorf("decode the value: %s", cli.Printable(members.ValueError))
	case members.Value != nil:
		j.DecodedValue = &recordtext.Decoded{SchemaID: members.SchemaID, JSON: members.Value, Message: members.Message}
	case j.Value != nil && !(json.Valid(j.Value) && utf8.Valid(j.Value)):
		return errors.New("decode the value: it has no known schema, and is not JSON")
	}
	if members.Key != nil {
		j.DecodedKey = &recordtext.Decoded{JSON: members.Key}
	}
	return nil
}

// accept acknowledges a job as done. If output is not empty, the same request appends it to the --output topic.
func (w *queueWorker) accept(ctx context.Context, j *job, output []byte) error {
	more := map[string]any{}
	if len(output) > 0 {
		more["appends"] = w.appends(j.Key, output)
	}
	err := w.acknowledge(ctx, j, "accept", more)
	if err == nil {
		w.guard.succeed() // the handler works, so forget its earlier failures
		return nil
	}
	refusal, refused := errors.AsType[*httpError](err)
	if !refused || len(output) == 0 {
		return err
	}
	err = fmt.Errorf("append to %s: %w", w.output, err)
	if refusal.status == http.StatusRequestEntityTooLarge || refusal.status == http.StatusUnprocessableEntity {
		// Only this job's output was refused. That of other jobs may be accepted.
		return w.handleFailure(ctx, j, permanentError{err})
	}
	return w.abandon(ctx, j, err) // returns the job to the queue, and stops the worker
}

// handleFailure returns a failed job to the queue. The failure uses up one of the job's delivery attempts, unless the
// handler seems to be broken or the worker is stopping. An error means that the worker should stop.
func (w *queueWorker) handleFailure(ctx context.Context, j *job, cause error) error {
	if ctx.Err() != nil { // systemd, for example, sends its signal to the commands, too
		w.app.Warn("%v: %v while work stops: this delivery does not count", j, cause)
		return w.postpone(ctx, j, 0)
	}
	// The streak of consecutive failures shows whether the handler is broken.
	streak := w.guard.fail(time.Now(), j)
	streak.outage = errors.As(cause, new(outageError))
	keepsFailing := j.unlimited && j.deliveries > longStreak && streak.lasts(w.giveUpAfter)
	if w.countAll {
		streak = failureStreak{}
	}
	name := w.handler.name()
	switch {
	case streak.neverWorked && errors.As(cause, new(permanentError)):
		// The handler has never handled a job, and waiting will not help, as with a missing program.
		return w.abandon(ctx, j, fmt.Errorf("%v: %v; the jobs remain in the queue: fix %s", j, cause, name))
	case w.untilEmpty && j.unlimited && (keepsFailing || streak.outlasts(w.giveUpAfter)):
		return w.abandon(ctx, j, fmt.Errorf("%s keeps failing, last with %v; the jobs remain in the queue: %s",
			name, cause, w.adviceWithoutLimit()))
	case w.untilEmpty && streak.outlasts(w.giveUpAfter):
		remain := "the jobs remain in the queue"
		if !streak.neverWorked { // the first failures of the streak have counted
			remain += `, except those that "zue-client group failed" lists`
		}
		return w.abandon(ctx, j, fmt.Errorf("%s has failed %s in a row, last with %v; %s: "+
			"fix %s, or add --count-all-failures if the jobs are at fault",
			name, units.Count(streak.failures, "time"), cause, remain, name))
	case streak.spares(j):
		reason := name + " may be broken"
		if streak.outage {
			reason = "the job is not to blame"
		}
		w.app.Warn("%v: %v: %s, so this delivery is not counted (--count-all-failures would count it)", j, cause, reason)
		return w.postpone(ctx, j, max(j.backoff, streak.delay()))
	case j.lastAttempt:
		w.app.Warn(`%v: %v in delivery %d, the last one: the record is dropped or becomes a dead letter; `+
			`see "zue-client group failed"`,
			j, cause, j.deliveries)
	default:
		w.app.Warn("%v: %v in delivery %d: releasing the record", j, cause, j.deliveries)
	}
	if j.retryAfter > 0 {
		return w.acknowledge(ctx, j, "release", delayField(j.retryAfter))
	}
	return w.acknowledge(ctx, j, "release", nil)
}

// adviceWithoutLimit says what to do about jobs that keep failing in a group without a delivery limit.
func (w *queueWorker) adviceWithoutLimit() string {
	return fmt.Sprintf("fix %s, or make it reject bad jobs with %s", w.handler.name(), w.handler.howToReject())
}

// delayField returns the member of an acknowledgement that replaces the group's backoff.
func delayField(delay time.Duration) map[string]any {
	return map[string]any{"delay": fmt.Sprint(delay.Milliseconds(), "ms")}
}

// postpone returns a job to the queue for redelivery after delay, without using up one of its delivery attempts.
func (w *queueWorker) postpone(ctx context.Context, j *job, delay time.Duration) error {
	return w.acknowledge(ctx, j, "postpone", delayField(max(delay, j.retryAfter)))
}

// abandon returns a job to the queue before the worker stops with an error, and returns cause. The attempt is not
// counted, because a supervisor may restart the worker again and again. The job is delayed so that others go first.
func (w *queueWorker) abandon(ctx context.Context, j *job, cause error) error {
	return cmp.Or(cause, w.postpone(ctx, j, max(j.backoff, time.Millisecond)))
}

// checkOutput returns an error if the worker cannot append to the --output topic. It sends an acknowledgement with a
// dummy append and a receipt that matches no delivery. The server validates appends before receipts, so the request
// tests the append without having any effect.
func (w *queueWorker) checkOutput(ctx context.Context) error {
	const noDelivery = "AAAAAAAAAAAAAAAAAAAAAAAAAA________________"
	body := map[string]any{"accept": []string{noDelivery}, "appends": w.appends([]byte{}, []byte{})}
	if err := w.api.call(ctx, w.newCall("acknowledge", body, nil)); err != nil && !isInvalidReceipt(err) {
		return fmt.Errorf("append to %s: %w", w.output, err)
	}
	return nil
}

// appends returns the "appends" member of an acknowledge request, which appends one record to the --output topic.
func (w *queueWorker) appends(key, value []byte) []any {
	record := map[string][]byte{"key_base64": key, "value_base64": value}
	return []any{map[string]any{"topic": w.output, "records": []any{record}}}
}

// renew keeps renewing the lock on a job's record, each time after a third of its duration, until ctx is canceled or
// the lock is lost. A lost lock shows as an invalid receipt, which is the token that identifies the delivery.
func (w *queueWorker) renew(ctx context.Context, j *job, handled *atomic.Bool) {
	for lock := j.lockDuration; cli.Pause(ctx, lock/3) == nil; {
		var response struct {
			LockMillis int64 `json:"lock_ms"`
		}
		call := w.newCall("acknowledge", map[string]any{"renew": []string{j.receipt}}, &response)
		switch err := w.api.call(ctx, call); {
		case err == nil:
			lock = time.Duration(response.LockMillis) * time.Millisecond
		case isInvalidReceipt(err) && handled.Load(): // expected, because acknowledging the job ends its lock
			return
		case isInvalidReceipt(err):
			w.app.Warn("%v: the lock is lost, or the group allows no renewals: another worker may get the record", j)
			return
		case ctx.Err() == nil:
			w.app.Warn("%v: renew the lock: %v", j, err)
		}
	}
}

// acknowledge sends the outcome of a job: "accept", "reject", "release" or "postpone". extraFields is added to the JSON
// request. If the record's lock has been lost, acknowledge only prints a warning.
func (w *queueWorker) acknowledge(ctx context.Context, j *job, outcome string, extraFields map[string]any) error {
	body := map[string]any{outcome: []string{j.receipt}}
	maps.Copy(body, extraFields)
	call := w.newCall("acknowledge", body, nil)
	finishing := context.WithoutCancel(ctx)
	err := w.api.call(finishing, call)
	for w.shouldRetry(ctx, err) {
		err = w.api.call(finishing, call)
	}
	switch {
	case err == nil:
		return nil
	case isInvalidReceipt(err):
		w.app.Warn("%v: the lock is lost: the group delivers the record again, "+
			"unless an earlier attempt to %s it succeeded without a response", j, outcome)
		return nil
	case errors.Is(err, errUnavailable):
		err = cli.MaybeApplied(err)
	}
	return fmt.Errorf("%s %v: %w", outcome, j, err)
}

// isInvalidReceipt reports whether the server has rejected the token (receipt) that identifies a delivery, for example
// because the record's lock has expired.
func isInvalidReceipt(err error) bool {
	refusal, ok := errors.AsType[*httpError](err)
	return ok && refusal.Type == "urn:zue:problem:invalid-receipt"
}

// limitedBuffer collects a job's output up to maxOutputBytes, and discards the rest. Writes never fail, because a
// write error could change the command's exit code.
type limitedBuffer struct {
	bytes    []byte
	exceeded bool
}

func (b *limitedBuffer) Write(p []byte) (int, error) {
	b.exceeded = b.exceeded || len(b.bytes)+len(p) > maxOutputBytes
	if !b.exceeded {
		b.bytes = append(b.bytes, p...)
	}
	return len(p), nil
}
