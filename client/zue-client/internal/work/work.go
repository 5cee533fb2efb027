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
	// maxParallel is the most records that one answer of the server can have.
	maxParallel = 1000
	// receiveWait is how long a request waits for records. It delays the end after a signal.
	receiveWait = time.Second
)

// workOptions are the arguments and the flags of work.
type workOptions struct {
	topic, group string
	command      []string
	from, output string // "": not given
	parallel     int
	count        uint64 // math.MaxUint64: no limit
	untilEmpty   bool
	countAll     bool
	giveUpAfter  time.Duration
}

func (a *app) workCommand() *cobra.Command {
	o := workOptions{giveUpAfter: 20 * time.Second}
	cmd := &cobra.Command{
		Use:   "work <topic> --group <group> -- <command> [<argument>...]",
		Short: "Run a command for each record of a work queue",
		Long: `work takes records of <topic> from a share group, and runs <command> once for each. Any number of workers can use
the same group. A new group begins at the END of the topic, and skips the records that are there: to get them, add
--from start to the group's first run.

The command gets the value on standard input, and the variables ZUE_TOPIC, ZUE_PARTITION, ZUE_OFFSET, ZUE_DELIVERY_COUNT
and, if the record has a key, ZUE_KEY. Its exit code decides:

  0          accept: the record is done
  65         reject: the record is not delivered again, and becomes a dead letter if the group has a topic for them
  any other  release: the record is delivered again after the group's backoff, up to its limit of deliveries

Until the command has accepted or rejected a record, and whenever it fails for five new records in a row, work takes the
command for broken: it uses up no record's last delivery, and keeps trying. With --until-empty, it stops with an error
after --give-up-after. "zue-client group failed" lists the records that the group has given up.

work renews the record's lock while the command runs, also through a change of leader. After a lost lock, the command
can run again for the same record, but --output appends its result only once. A command without output appends nothing.

work waits for new records, and for a cluster that has gone down. After Ctrl-C or SIGTERM, it lets the running commands
finish. A second signal ends work, but not them. It fails if it cannot start the command, or write to --output. It uses the
HTTP API of the nodes in --nodes, so name several. "zue-client group alter --help" lists the settings of the group.`,
		Example: `  zue-client work images --group resize --from start -- ./resize.sh
  zue-client work images --group resize --parallel 8 --output thumbnails -- convert - -resize 64x64 -
  zue-client work mails --group send --from start --until-empty -- sendmail -t`,
		Args:              func(cmd *cobra.Command, args []string) error { return o.read(cmd, args) },
		ValidArgsFunction: cli.Positions(a.TopicNames()),
		RunE:              a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error { return a.work(cmd.Context(), s, o) }),
	}
	flags := cmd.Flags()
	flags.StringVarP(&o.group, "group", "g", "", "`name` of the share group; work creates it if necessary")
	flags.StringVar(&o.from, "from", "", "`place` at which a group begins that has never read the topic: start or end (default end, or share.auto.offset.reset)")
	flags.IntVar(&o.parallel, "parallel", 1, "run this `number` of commands at a time")
	flags.StringVar(&o.output, "output", "", "append the standard output of each successful command to this `topic`, with the record's key")
	flags.Uint64VarP(&o.count, "count", "n", math.MaxUint64, "stop after this `number` of deliveries")
	flags.Lookup("count").DefValue = "0" // not shown in the help
	flags.BoolVar(&o.untilEmpty, "until-empty", false, "stop when no command runs, and the group has no record to deliver or retry")
	flags.Var(cli.DurationFlag(&o.giveUpAfter), "give-up-after", "with --until-empty, fail if the command has failed for all records for this `duration`")
	flags.BoolVar(&o.countAll, "count-all-failures", false, "let each failure use up a delivery, even if the command fails for all records")
	cli.CompleteFlag(cmd, "group", a.GroupNames())
	cli.CompleteFlag(cmd, "from", cli.Words("start", "end"))
	cli.CompleteFlag(cmd, "output", a.TopicNames())
	return cmd
}

// read checks the flags, and sets the arguments.
func (o *workOptions) read(cmd *cobra.Command, args []string) error {
	switch {
	case cmd.ArgsLenAtDash() != 1 || len(args) < 2:
		return program.Usagef(`needs one topic, then "--" and a command`)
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
	return nil
}

// queueWorker is one run of work.
type queueWorker struct {
	workOptions
	app *app
	api *httpClient
	// patient is set if the worker waits for a cluster that is down. It does not change once a job has begun.
	patient bool
	guard   failureGuard

	// Only the goroutine that receives uses these fields.
	groupExists    bool
	lostResponseAt time.Time // of the last receive that may have locked records without returning them
	expectsMore    bool      // the last response had no records, but the group will deliver some later
	locked         int       // records that had a lock at the last response
}

// work runs jobs until ctx ends, a job fails, or the options say so. It then waits for the running ones.
func (a *app) work(ctx context.Context, s cli.Server, o workOptions) (err error) {
	if _, err := exec.LookPath(o.command[0]); err != nil {
		return fmt.Errorf("start the command: %w", err)
	}
	w := &queueWorker{workOptions: o, app: a, api: a.newHTTPClient(s)}
	defer w.api.close()
	if o.output != "" {
		if err := w.checkOutput(ctx); err != nil { // otherwise each restart of the worker would run a job in vain
			return err
		}
	}
	taking, stopTaking := context.WithCancel(ctx)
	defer stopTaking()
	finished, running := make(chan error, o.parallel), 0
	awaitJob := func() {
		err = cmp.Or(err, <-finished)
		running--
	}
	for left := o.count; left > 0 && err == nil && taking.Err() == nil; {
		if running == o.parallel || len(finished) > 0 {
			awaitJob()
			continue
		}
		if w.guard.throttles() && cli.Pause(taking, throttlePause) != nil {
			break
		}
		var jobs []job
		began := time.Now()
		jobs, err = w.receive(taking, min(left, uint64(o.parallel-running)))
		if len(jobs) == 0 && err == nil && w.waits() { // a server that lacks memory ends a wait early
			_ = cli.Pause(taking, receiveWait/2-time.Since(began))
		}
		for _, j := range jobs {
			left, running = left-1, running+1
			go func() {
				failed := w.run(ctx, &j)
				if failed != nil {
					stopTaking()
				}
				finished <- failed
			}()
		}
		if len(jobs) == 0 && !w.waits() {
			if running == 0 {
				w.warnOfLocks()
				break
			}
			awaitJob() // it may release its record
		}
	}
	for running > 0 {
		awaitJob()
	}
	return err
}

// warnOfLocks says that the queue only looks empty. The locks may belong to a worker that has crashed.
func (w *queueWorker) warnOfLocks() {
	if w.locked > 0 {
		w.app.Warn("other workers have locked %s: if they fail, the group delivers these jobs again", units.Count(w.locked, "record"))
	}
}

// waits reports whether the worker waits for further records.
func (w *queueWorker) waits() bool { return !w.untilEmpty || w.expectsMore }

// receiveResponse is the server's response to a receive.
type receiveResponse struct {
	Deliveries []struct {
		Receipt string
		Count   int `json:"delivery_count"`
		Record  json.RawMessage
	}
	LockMillis      int64 `json:"lock_ms"`
	BackoffMillis   int64 `json:"backoff_ms"`
	DeliveryLimit   int   `json:"delivery_limit"`
	Locked, Delayed int
}

// receive locks up to limit records. It stops retrying when ctx ends.
func (w *queueWorker) receive(ctx context.Context, limit uint64) (jobs []job, err error) {
	var answer receiveResponse
	body := map[string]any{"topic": w.topic, "limit": limit}
	call := w.newCall("receive", body, &answer)
	if w.from != "" {
		body["from"] = w.from
	}
	if w.groupExists { // otherwise the worker would create a deleted group again, and repeat or skip its jobs
		body["existing"] = true
	}
	call.onFailure = func() { w.lostResponseAt = time.Now() }
	if w.waits() {
		body["wait"], call.wait = receiveWait.String(), receiveWait
	}
	err = w.api.call(ctx, call)
	for w.retries(ctx, err) {
		err = w.api.call(ctx, call)
	}
	switch {
	case errors.Is(err, errUnavailable) && ctx.Err() != nil:
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("receive records of %s for group %q: %w", w.topic, w.group, err)
	case !w.patient && !w.untilEmpty: // the first answer shows that the addresses are right
		w.patient = true
	}
	w.groupExists = true
	w.locked = answer.Locked
	lock := time.Duration(answer.LockMillis) * time.Millisecond
	// The locks of a lost response begin again when a new leader is elected, which takes at most --timeout.
	mayOwnLocks := answer.Locked > 0 && time.Since(w.lostResponseAt) < lock+w.app.Timeout
	w.expectsMore = answer.Delayed > 0 || mayOwnLocks
	for _, d := range answer.Deliveries {
		j := job{receipt: d.Receipt, deliveries: d.Count, lock: lock}
		j.last = d.Count >= answer.DeliveryLimit
		j.backoff = time.Duration(answer.BackoffMillis) * time.Millisecond
		var place struct{ Offset uint64 } // ParseJSON leaves it out
		j.Record, err = recordtext.ParseJSON(d.Record, 0)
		if err = cmp.Or(err, json.Unmarshal(d.Record, &place)); err != nil {
			return nil, fmt.Errorf("a record in the server's answer: %w", err)
		}
		j.Topic, j.Offset = w.topic, place.Offset
		jobs = append(jobs, j)
	}
	return jobs, nil
}

func (w *queueWorker) newCall(operation string, body, answer any) httpCall {
	return httpCall{path: queuePath(w.group, operation), body: body, answer: answer}
}

func queuePath(group, operation string) string {
	return "/v1/queues/" + url.PathEscape(group) + "/" + operation
}

// retries reports whether the worker repeats a call after its error, and warns if so.
func (w *queueWorker) retries(ctx context.Context, err error) bool {
	again := w.patient && ctx.Err() == nil && errors.Is(err, errUnavailable)
	if again {
		w.app.Warn("%v; trying again", err)
	}
	return again
}
