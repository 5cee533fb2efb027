package work

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"os/exec"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/units"
)

const (
	// maxParallel is the upper limit of --parallel. The server delivers at most this many records in one response.
	maxParallel = 1000
	// receiveWait is how long a long poll waits for records. It can delay the shutdown after a signal by as much.
	receiveWait = time.Second
	// noDeliveryLimit is the delivery limit that the server reports for a group that has none.
	noDeliveryLimit = math.MaxInt32
)

// workOptions are the arguments and flags of "zue-client work", which runs a command for each record of a share group.
type workOptions struct {
	topic, group string
	command      []string
	webhook      webhookOptions
	decode       bool
	from, output string // "": not given
	parallel     int
	count        uint64 // math.MaxUint64: no limit
	untilEmpty   bool
	countAll     bool          // failures count towards the delivery limit even if the command fails for all records
	giveUpAfter  time.Duration // with untilEmpty: exit if the command fails for all records for this long
}

func (a *app) workCommand() *cobra.Command {
	o := workOptions{giveUpAfter: 20 * time.Second}
	cmd := &cobra.Command{
		Use:   "work <topic> --group <group> {-- <command> [<argument>...] | --url <url>}",
		Short: "Run a command or call a webhook for each record of a work queue",
		Long: `work receives the records of <topic> through a share group, and runs <command> once for each. Any number of
workers can use the same group. A new group begins at the start of the topic, unless you add --from end.

The command gets the record's value on standard input: the stored bytes, or JSON with --decode. Its environment has
ZUE_TOPIC, ZUE_PARTITION, ZUE_OFFSET, ZUE_DELIVERY_COUNT and, if the record has a key, ZUE_KEY. ZUE_HEADERS has all
headers as JSON, and a header such as trace-id is also in ZUE_HEADER_TRACE_ID. The exit code decides what happens to the
record:

  0          accept: the record is done
  65         reject: the record is not delivered again, and goes to the group's dead-letter topic if there is one
  any other  release: the record is delivered again after the group's backoff

With --url, work posts each record as JSON to a webhook instead of running a command. A status from 200 to 299 accepts
the record, and one in --reject-status rejects it. After any other status, or none, the record is delivered again, but
not before the response's Retry-After. Redirects are not followed. The rest of this text applies to webhooks too.

A record is retried until it is accepted or rejected, unless the group has a dead-letter topic or sets a delivery limit.
work assumes that a failing command is broken if it has never accepted or rejected a record, or has failed for five new
records in a row. It then slows down, and uses up no record's last attempt. With --until-empty, work stops with an error
if the command is broken, or if only records that keep failing are left, and nothing succeeds for --give-up-after.
It also stops with an error if all remaining records wait behind failed records of their keys, in a group with
share.order.by.key=true. "zue-client group failed" lists the records on which the group has given up.

work renews the record's lock while the command runs, even across a change of leader. If the lock is lost, the command
can run again for the same record, but --output appends the result only once. Empty output is not appended.

work keeps waiting if the queue is empty or the cluster goes down. It fails if it cannot start the command or write to
--output. After Ctrl-C or SIGTERM, it lets the running commands finish. A second signal makes it exit at once, and
leaves them running.

work uses the HTTP API and contacts only the nodes in --nodes, so list several for failover. For the settings of the
group, see "zue-client group alter --help".`,
		Example: `  zue-client work images --group resize -- ./resize.sh
  zue-client work images --group resize --parallel 8 --output thumbnails -- convert - -resize 64x64 -
  zue-client work mails --group send --until-empty -- sendmail -t
  zue-client work orders --group bill --decode -- jq .quantity
  zue-client work mails --group send --url https://example.com/jobs --webhook-secret-file webhook.secret`,
		Args:              func(cmd *cobra.Command, args []string) error { return o.parseArgs(cmd, args) },
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			return a.work(cmd.Context(), s, o)
		}),
	}
	flags := cmd.Flags()
	flags.StringVarP(&o.group, "group", "g", "", "`name` of the share group; work creates it if necessary")
	flags.StringVar(&o.from, "from", "",
		"`position` for a group that has never read the topic: start or end (default start, or share.auto.offset.reset)")
	flags.IntVar(&o.parallel, "parallel", 1, "run this `number` of commands or requests at a time")
	flags.StringVar(&o.output, "output", "",
		"append the output or response body of each successful job to this `topic`, with the record's key")
	flags.BoolVar(&o.decode, "decode", false,
		"convert keys and values that have a schema to JSON; a job fails unless its value becomes JSON")
	o.webhook.addFlags(flags)
	flags.Uint64VarP(&o.count, "count", "n", math.MaxUint64, "stop after this `number` of deliveries")
	flags.Lookup("count").DefValue = "0" // not shown in the help
	flags.BoolVar(&o.untilEmpty, "until-empty", false,
		"exit when all commands have finished and the group has no record left to deliver or retry")
	flags.DurationVar(&o.giveUpAfter, "give-up-after", o.giveUpAfter,
		"with --until-empty: exit with an error if records keep failing, and none succeeds, for this `duration`")
	flags.BoolVar(&o.countAll, "count-all-failures", false,
		"count every failure towards the delivery limit, even if the command fails for all records")
	cli.CompleteFlag(cmd, "group", a.GroupNames())
	cli.CompleteFlag(cmd, "from", cli.Words("start", "end"))
	cli.CompleteFlag(cmd, "output", a.TopicNames())
	return cmd
}

// parseArgs validates the flags, and takes the topic and the command from args.
func (o *workOptions) parseArgs(cmd *cobra.Command, args []string) error {
	hasURL := cmd.Flags().Changed("url")
	switch {
	case hasURL && len(args) != 1:
		return program.Usagef("--url needs one topic, and no command")
	case !hasURL && (cmd.ArgsLenAtDash() != 1 || len(args) < 2):
		return program.Usagef(`needs one topic, then "--" and a command, or --url`)
	case o.group == "":
		return program.Usagef("missing: --group")
	case o.from != "" && o.from != "start" && o.from != "end":
		return program.Usagef("--from %q: must be start or end", o.from)
	case o.parallel < 1 || o.parallel > maxParallel:
		return program.Usagef("--parallel %d: must be between 1 and %d", o.parallel, maxParallel)
	case cmd.Flags().Changed("give-up-after") && (!o.untilEmpty || o.countAll):
		return program.Usagef("--give-up-after needs --until-empty, and does not work with --count-all-failures")
	case cmd.Flags().Changed("output") && o.output == "":
		return program.Usagef(`--output "": must not be empty`)
	}
	o.topic, o.command = args[0], args[1:]
	return o.webhook.check(cmd.Flags())
}

// queueWorker holds the state of a running work command, which runs a program for each record of a share group.
type queueWorker struct {
	workOptions
	app     *app
	api     *httpClient
	handler handler
	// waitsForCluster is set if the worker keeps retrying while the cluster is down. It does not change after the first
	// job has started.
	waitsForCluster bool
	guard           failureGuard
	queue           queueState
}

// queueState is what the worker knows about its share group. Only the goroutine that receives uses it.
type queueState struct {
	groupExists    bool
	lostResponseAt time.Time // of the last receive that may have locked records without returning them
	expectsMore    bool      // the last response had no records, but the group will deliver some later
	locked         int       // records that had a lock at the last response
	failing        int       // delayed records that kept failing at the last response
	blocked        int       // delayed records that waited behind failed or failing jobs at the last response
}

// work implements "zue-client work", which runs a command for each record of a share group.
func (a *app) work(ctx context.Context, s cli.Server, o workOptions) error {
	w := &queueWorker{workOptions: o, app: a, api: a.newHTTPClient(s)}
	defer w.api.close()
	if o.webhook.url == "" {
		if _, err := exec.LookPath(o.command[0]); err != nil {
			return fmt.Errorf("start the command: %w", err)
		}
		w.handler = &commandHandler{app: a, args: o.command}
	} else {
		hook, err := newWebhook(&o, w.guard.pauseFor)
		if err != nil {
			return err
		}
		defer hook.transport.CloseIdleConnections()
		w.handler = hook
	}
	w.guard.lastSuccessAt = time.Now()
	if o.output != "" {
		if err := w.checkOutput(ctx); err != nil { // otherwise each restart of the worker would run a job in vain
			return err
		}
	}
	return w.runJobs(ctx)
}

// runJobs receives records from the share group, and runs each as a job in its own goroutine, up to --parallel at a
// time. It stops receiving when ctx is canceled, a fatal error occurs, or --count or --until-empty is satisfied. It
// then waits for the jobs that are still running, and returns the first error.
func (w *queueWorker) runJobs(ctx context.Context) (err error) {
	receiveCtx, stopReceiving := context.WithCancel(ctx)
	defer stopReceiving()
	finished := make(chan error, w.parallel)
	running := 0
	awaitJob := func() {
		err = cmp.Or(err, <-finished)
		running--
	}
	for jobsLeft := w.count; jobsLeft > 0 && err == nil && receiveCtx.Err() == nil; {
		if running == w.parallel || len(finished) > 0 {
			awaitJob()
			continue
		}
		if pause := w.guard.remainingPause(); pause > 0 {
			_ = cli.Pause(receiveCtx, pause) // the loop's condition notices a cancellation
			continue
		}
		// Slow down while the command fails for every job.
		if !w.countAll && w.guard.throttles() && cli.Pause(receiveCtx, throttlePause) != nil {
			break
		}
		var jobs []job
		jobs, err = w.receiveOrPause(receiveCtx, min(jobsLeft, uint64(w.parallel-running)))
		for _, j := range jobs {
			jobsLeft--
			running++
			go func() {
				fatalErr := w.run(ctx, &j)
				if fatalErr != nil {
					stopReceiving()
				}
				finished <- fatalErr
			}()
		}
		if len(jobs) == 0 && !w.waitsIfEmpty() {
			// The queue is empty, and --until-empty is set.
			if running == 0 {
				w.warnOfLocks()
				err = cmp.Or(err, w.failingJobsError(), w.blockedJobsError())
				break
			}
			awaitJob() // if this job fails, its record returns to the queue
		}
	}
	for running > 0 {
		awaitJob()
	}
	return err
}

// receiveOrPause acquires up to limit records from the share group as jobs. It pauses if a long poll returns early and
// empty, as it does while the server is short of memory, so that the caller does not spin.
func (w *queueWorker) receiveOrPause(ctx context.Context, limit uint64) ([]job, error) {
	began := time.Now()
	jobs, err := w.receive(ctx, limit)
	if len(jobs) == 0 && err == nil && w.waitsIfEmpty() {
		_ = cli.Pause(ctx, receiveWait/2-time.Since(began))
	}
	return jobs, err
}

// warnOfLocks warns, before the worker exits on an empty queue, if records are still locked. They may belong to a
// worker that has crashed, and would then be delivered again.
func (w *queueWorker) warnOfLocks() {
	if w.queue.locked > 0 {
		w.app.Warn("other workers have locked %s: if they fail, the group delivers these jobs again",
			units.Count(w.queue.locked, "record"))
	}
}

// failingJobsError returns an error if the queue has nothing to deliver now, but has jobs that keep failing.
func (w *queueWorker) failingJobsError() error {
	if w.queue.failing == 0 {
		return nil
	}
	return fmt.Errorf("%s %s failing; the jobs remain in the queue: %s",
		units.Count(w.queue.failing, "job"), units.Verb(w.queue.failing, "keeps", "keep"), w.adviceWithoutLimit())
}

// blockedJobsError returns an error if the queue has nothing to deliver now, but has jobs whose keys are blocked.
func (w *queueWorker) blockedJobsError() error {
	if w.queue.blocked == 0 {
		return nil
	}
	return fmt.Errorf(`%s cannot run, because an earlier job with the same key has failed: "zue-client group describe %s" `+
		"shows the failed jobs, and how to redrive or forget them",
		units.Count(w.queue.blocked, "job"), cli.GroupArgument(w.group))
}

// waitsIfEmpty reports whether the worker should wait for records if none is available. With --until-empty, it waits
// only if the group will deliver more later, such as delayed retries.
func (w *queueWorker) waitsIfEmpty() bool { return !w.untilEmpty || w.queue.expectsMore }

// receiveResponse is the JSON response to POST /v1/queues/{group}/receive. If it has no deliveries, Locked and Delayed
// count the records that workers hold, and those that wait for a retry or an open transaction. Failing counts the
// delayed records that keep failing, in a group without a delivery limit, and Blocked those that wait behind a failed or
// failing job of their key.
type receiveResponse struct {
	Deliveries []struct {
		Receipt string
		Count   int `json:"delivery_count"`
		Record  json.RawMessage
	}
	LockMillis       int64 `json:"lock_ms"`
	BackoffMillis    int64 `json:"backoff_ms"`
	DeliveryLimit    int   `json:"delivery_limit"`
	Locked, Delayed  int
	Failing, Blocked int
}

// receive acquires up to limit records from the share group as jobs. It stops retrying when ctx is canceled.
func (w *queueWorker) receive(ctx context.Context, limit uint64) (jobs []job, err error) {
	var response receiveResponse
	body := map[string]any{"topic": w.topic, "limit": limit}
	call := w.newCall("receive", body, &response)
	if !w.decode {
		call.path += "?raw=true"
	}
	if w.from != "" {
		body["from"] = w.from
	}
	if w.queue.groupExists { // otherwise the worker would create a deleted group again, and repeat or skip its jobs
		body["existing"] = true
	}
	call.onFailure = func() { w.queue.lostResponseAt = time.Now() }
	if w.waitsIfEmpty() {
		body["wait"] = receiveWait.String()
		call.wait = receiveWait
	}
	err = w.api.call(ctx, call)
	for w.shouldRetry(ctx, err) {
		err = w.api.call(ctx, call)
	}
	switch {
	case errors.Is(err, errUnavailable) && ctx.Err() != nil:
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("receive records of %s for group %q: %w", w.topic, w.group, err)
	}
	w.noteQueueState(&response)
	return response.jobs(w.topic)
}

// noteQueueState records what a successful receive request has shown about the cluster and the share group, above all
// whether a queue that is empty now will deliver more records later.
func (w *queueWorker) noteQueueState(response *receiveResponse) {
	if !w.waitsForCluster && !w.untilEmpty {
		// The first response proves that the addresses are correct, so from now on, wait out any outage.
		w.waitsForCluster = true
	}
	w.queue.groupExists = true
	w.queue.locked = response.Locked
	w.queue.failing = response.Failing
	w.queue.blocked = response.Blocked
	lockDuration := time.Duration(response.LockMillis) * time.Millisecond
	// If a response was lost, records may be locked for this worker without its knowledge, and will come back when the
	// locks expire. Allow --timeout more for that, because the election of a new leader restarts the locks.
	mayOwnLocks := response.Locked > 0 && time.Since(w.queue.lostResponseAt) < lockDuration+w.app.Timeout
	// Jobs that keep failing are retried forever, so waiting for them must end.
	awaitsFailing := response.Failing > 0 && w.guard.sinceSuccess() < w.giveUpAfter
	w.queue.expectsMore = response.Delayed > response.Failing+response.Blocked || awaitsFailing || mayOwnLocks
}

// jobs returns a job for each record that the share group has delivered from topic.
func (r *receiveResponse) jobs(topic string) (jobs []job, err error) {
	for _, d := range r.Deliveries {
		j := job{
			recordJSON:   d.Record,
			receipt:      d.Receipt,
			deliveries:   d.Count,
			lastAttempt:  d.Count >= r.DeliveryLimit,
			unlimited:    r.DeliveryLimit == noDeliveryLimit,
			lockDuration: time.Duration(r.LockMillis) * time.Millisecond,
			backoff:      time.Duration(r.BackoffMillis) * time.Millisecond,
		}
		j.Record, err = recordtext.ParseResponse(d.Record)
		var position struct{ Offset uint64 } // ParseResponse ignores the offset
		if err = cmp.Or(err, json.Unmarshal(d.Record, &position)); err != nil {
			return nil, fmt.Errorf("parse a record in the server's response: %w", err)
		}
		j.Topic, j.Offset = topic, position.Offset
		jobs = append(jobs, j)
	}
	return jobs, nil
}

func (w *queueWorker) newCall(operation string, body, response any) httpCall {
	return httpCall{path: queuePath(w.group, operation), body: body, response: response}
}

func queuePath(group, operation string) string {
	return "/v1/queues/" + url.PathEscape(group) + "/" + operation
}

// shouldRetry reports whether the worker should repeat a request that has failed with err, and prints a warning if so.
func (w *queueWorker) shouldRetry(ctx context.Context, err error) bool {
	again := w.waitsForCluster && ctx.Err() == nil && errors.Is(err, errUnavailable)
	if again {
		w.app.Warn("%v; trying again", err)
	}
	return again
}
