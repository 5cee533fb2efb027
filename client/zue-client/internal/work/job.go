package work

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

const (
	// exitReject is the exit code with which a command rejects its job for good. It is EX_DATAERR of sysexits.h.
	exitReject = 65
	// A shell exits with these codes if it cannot run or find a program.
	exitCannotRun, exitNotFound = 126, 127
	// maxOutputBytes limits the output of a command with --output. An acknowledgement cannot append more.
	maxOutputBytes = 5 << 20
	// maxKeyBytes limits the record keys that are passed in $ZUE_KEY, because Linux refuses to start a command with an
	// environment variable of 128 KiB.
	maxKeyBytes = 64 << 10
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
}

func (j *job) String() string {
	return fmt.Sprintf("offset %d of %s/%d", j.Offset, j.Topic, j.Partition)
}

// run runs the command for a job, and acknowledges the job according to the exit code. It returns an error, which stops
// the worker, only if later jobs would probably fail in the same way. Canceling ctx does not interrupt the command, but
// limits the retries of the acknowledgement.
func (w *queueWorker) run(ctx context.Context, j *job) error {
	var output limitedBuffer
	cmd := exec.Command(w.command[0], w.command[1:]...)
	cmd.Stdin = bytes.NewReader(j.Value)
	cmd.Stdout, cmd.Stderr = w.app.Stdout, w.app.Stderr
	cmd.Env = w.environment(j)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // a terminal sends Ctrl-C to the whole process group
	if w.output != "" {
		cmd.Stdout = &output
	}
	if err := cmd.Start(); err != nil {
		return w.abandon(ctx, j, fmt.Errorf("start the command: %w", err))
	}
	renewing, stopRenewing := context.WithCancel(context.WithoutCancel(ctx))
	var renewer sync.WaitGroup
	var exited atomic.Bool
	// Renew the record's lock until the acknowledgement is sent, which can take long if the server's disk is full.
	renewer.Go(func() { w.renew(renewing, j, &exited) })
	defer renewer.Wait()
	defer stopRenewing()
	err := cmd.Wait()
	exited.Store(true)

	switch code := cmd.ProcessState.ExitCode(); {
	case code == exitReject:
		w.guard.succeed() // a deliberate rejection shows that the command works
		w.app.Warn("%v: %v: rejecting the record", j, err)
		return w.acknowledge(ctx, j, "reject", nil)
	case code == exitCannotRun || code == exitNotFound:
		return w.handleFailure(ctx, j, permanentError{err})
	case err != nil:
		return w.handleFailure(ctx, j, err)
	case output.exceeded:
		tooLong := fmt.Errorf("the command's output must be at most %s", units.ExactSize(maxOutputBytes))
		return w.handleFailure(ctx, j, permanentError{tooLong})
	}
	return w.accept(ctx, j, output.bytes)
}

// permanentError marks a job failure that waiting will not fix, such as a missing program or too much output.
type permanentError struct{ error }

// accept acknowledges a job as done. If output is not empty, the same request appends it to the --output topic.
func (w *queueWorker) accept(ctx context.Context, j *job, output []byte) error {
	more := map[string]any{}
	if len(output) > 0 {
		more["appends"] = w.appends(j.Key, output)
	}
	err := w.acknowledge(ctx, j, "accept", more)
	if err == nil {
		w.guard.succeed() // the command works, so forget its earlier failures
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
// command seems to be broken or the worker is stopping. An error means that the worker should stop.
func (w *queueWorker) handleFailure(ctx context.Context, j *job, cause error) error {
	if ctx.Err() != nil { // systemd, for example, sends its signal to the commands, too
		w.app.Warn("%v: %v while work stops: this delivery does not count", j, cause)
		return w.postpone(ctx, j, 0)
	}
	// The streak of consecutive failures shows whether the command is broken.
	streak := w.guard.fail(time.Now(), j)
	keepsFailing := j.unlimited && j.deliveries > longStreak && streak.lasts(w.giveUpAfter)
	if w.countAll {
		streak = failureStreak{}
	}
	switch {
	case streak.neverWorked && errors.As(cause, new(permanentError)):
		// The command has never handled a job, and waiting will not help, as with a missing program.
		return w.abandon(ctx, j, fmt.Errorf("%v: %v; the jobs remain in the queue: fix the command", j, cause))
	case w.untilEmpty && j.unlimited && (keepsFailing || streak.outlasts(w.giveUpAfter)):
		return w.abandon(ctx, j, fmt.Errorf("the command keeps failing, last with %v; the jobs remain in the queue: %s",
			cause, adviceWithoutLimit))
	case w.untilEmpty && streak.outlasts(w.giveUpAfter):
		remain := "the jobs remain in the queue"
		if !streak.neverWorked { // the first failures of the streak have counted
			remain += `, except those that "zue-client group failed" lists`
		}
		return w.abandon(ctx, j, fmt.Errorf("the command has failed %s in a row, last with %v; %s: "+
			"fix the command, or add --count-all-failures if the jobs are at fault",
			units.Count(streak.failures, "time"), cause, remain))
	case streak.spares(j):
		w.app.Warn("%v: %v: the command may be broken, so this delivery does not count", j, cause)
		return w.postpone(ctx, j, max(j.backoff, streak.delay()))
	case j.lastAttempt:
		w.app.Warn(`%v: %v in delivery %d, the last one: the record is dropped or becomes a dead letter; `+
			`see "zue-client group failed"`,
			j, cause, j.deliveries)
	default:
		w.app.Warn("%v: %v in delivery %d: releasing the record", j, cause, j.deliveries)
	}
	return w.acknowledge(ctx, j, "release", nil)
}

// postpone returns a job to the queue for redelivery after delay, without using up one of its delivery attempts.
func (w *queueWorker) postpone(ctx context.Context, j *job, delay time.Duration) error {
	return w.acknowledge(ctx, j, "postpone", map[string]any{"delay": fmt.Sprint(delay.Milliseconds(), "ms")})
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

// environment returns the variables of a job's command.
func (w *queueWorker) environment(j *job) []string {
	all := slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "ZUE_KEY=") })
	all = append(all,
		"ZUE_TOPIC="+j.Topic,
		fmt.Sprint("ZUE_PARTITION=", j.Partition),
		fmt.Sprint("ZUE_OFFSET=", j.Offset),
		fmt.Sprint("ZUE_DELIVERY_COUNT=", j.deliveries))
	switch {
	case len(j.Key) > maxKeyBytes || bytes.IndexByte(j.Key, 0) >= 0:
		w.app.Warn("%v: ZUE_KEY is not set, because the key has a zero byte or more than %s",
			j, units.ExactSize(maxKeyBytes))
	case j.Key != nil:
		all = append(all, "ZUE_KEY="+string(j.Key))
	}
	return all
}

// renew keeps renewing the lock on a job's record, each time after a third of its duration, until ctx is canceled or
// the lock is lost. A lost lock shows as an invalid receipt, which is the token that identifies the delivery.
func (w *queueWorker) renew(ctx context.Context, j *job, commandExited *atomic.Bool) {
	for lock := j.lockDuration; cli.Pause(ctx, lock/3) == nil; {
		var response struct {
			LockMillis int64 `json:"lock_ms"`
		}
		call := w.newCall("acknowledge", map[string]any{"renew": []string{j.receipt}}, &response)
		switch err := w.api.call(ctx, call); {
		case err == nil:
			lock = time.Duration(response.LockMillis) * time.Millisecond
		case isInvalidReceipt(err) && commandExited.Load(): // expected, because acknowledging the job ends its lock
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

// limitedBuffer collects a command's output up to maxOutputBytes, and discards the rest. Writes never fail, because a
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
