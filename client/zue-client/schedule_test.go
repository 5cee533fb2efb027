package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/spelling"
)

// scheduler runs commands on a server of its own.
type scheduler struct {
	t    *testing.T
	port string
	run  func(stdin, line string) result
}

func newScheduler(t *testing.T) scheduler {
	port, _ := startServer(t)
	run := runOn(t, port)
	return scheduler{t, port, func(stdin, line string) result { return run(stdin, line+" --timeout 1m") }}
}

func (s scheduler) must(stdin, line string) result {
	s.t.Helper()
	r := s.run(stdin, line)
	require.Equal(s.t, exitOK, r.code, "%s: %s", line, r.stderr)
	return r
}

func (s scheduler) await(line, want string) {
	s.t.Helper()
	harness.Eventually(s.t, line, func() error {
		if r := s.run("", line); r.stdout != want {
			return fmt.Errorf("got %+v, want %q", r, want)
		}
		return nil
	})
}

func TestScheduleListAndCancel(t *testing.T) {
	t.Parallel()
	s := newScheduler(t)
	s.must("", "topic create jobs")
	r := s.must("first\n", "produce jobs --at 2100-01-05T10:00+01:00 --id a --key k")
	require.Equal(t, "a\n", r.stdout)
	require.Contains(t, r.stderr, "scheduled 1 record for jobs, due at 2100-01-05T09:00:00Z (in ")
	require.Equal(t, `{"line":1,"id":"b","at_ms":4102790400000}`+"\n",
		s.must(`{"value_base64":"/w=="}`, "produce jobs --at 2100-01-05T00:00Z --id b --json").stdout)
	require.Equal(t, ok("id  due                   key  value     problem\n"+
		"b   2100-01-05T00:00:00Z  -    (1 byte)  -\n"+
		"a   2100-01-05T09:00:00Z  k    first     -\n"), s.run("", "schedule list jobs"))
	require.Equal(t, ok("topic  pending  overdue  next                  problem\n"+
		"jobs   2        0        2100-01-05T00:00:00Z  -\n"), s.run("", "schedule list"))
	require.Contains(t, s.must("", "topic describe jobs").stdout, "scheduled records: 2 pending, 0 overdue")
	require.Contains(t, s.must("", "topic list").stdout, "until due")

	ids := strings.Fields(s.must(numbers(1100), "produce jobs --delay 1h --batch-bytes 20KB").stdout)
	require.Len(t, ids, 1100)
	r = s.must("", "schedule list jobs --json")
	require.Equal(t, 100, strings.Count(r.stdout, "\n"))
	require.Contains(t, r.stderr, "showing 100 of 1102")
	require.Equal(t, 1102, strings.Count(s.must("", "schedule list jobs --json -n 0").stdout, "\n"))
	require.Equal(t, ok("cancelled 1100 records\n"), s.run("", "schedule cancel jobs "+strings.Join(ids, " ")))

	s.must("replaced\n", "produce jobs --delay 0 --id a")
	s.await("consume jobs", "replaced\n")
	r = s.run("", "schedule cancel jobs a b x")
	require.Equal(t, exitFailed, r.code)
	require.Equal(t, "cancelled 1 record\n", r.stdout)
	require.Contains(t, r.stderr, "never scheduled: a, x\n")
	require.Equal(t, exitFailed, s.run("", "schedule list jobs --id b").code)

	s.must("v\n", "produce jobs --delay 1h")
	require.Contains(t, s.must("", "topic delete jobs --yes").stderr, "jobs has 1 scheduled record, which will stay pending")
	require.Contains(t, s.must("", "schedule list").stdout, "the target was deleted")
	require.Contains(t, s.must("", "topic delete jobs.zue-schedule --yes").stderr, "discards 1 scheduled record")
}

func TestScheduleWithOtherFlags(t *testing.T) {
	t.Parallel()
	s := newScheduler(t)
	s.must("", "topic create now -p 4")
	s.must("", "topic create later -p 4")
	s.must(`{"type":"record","name":"r","fields":[{"name":"n","type":"int"}]}`, "schema register later-value - --type avro")
	for _, c := range [][2]string{
		{"a:1\nb:2\nc:3\n", "-K : -H h=v -z zstd"},
		{"keyless\n", "-p 3"},
		{"", "--key a --tombstone"},
		{"two\nlines", "--key f --file -"},
		{`{"key":"a","value":"","partition":1}` + "\n" + `{"key":"b","value":null,"partition":9}`, "--json"},
		{`{"key":"a","value":"moved","partition":1}`, "--json --repartition"},
		{`{"n":1}`, "--key s --value-subject later-value"},
	} {
		s.must(c[0], "produce now "+c[1])
		s.must(c[0], "produce later --delay 0 "+c[1])
	}
	for p := range 4 {
		read := fmt.Sprintf(` -p %d --format %%k=%%v,%%h\n`, p)
		s.await("consume later"+read, s.must("", "consume now"+read).stdout)
	}
}

func TestScheduleMistakes(t *testing.T) {
	t.Parallel()
	s := newScheduler(t)
	for flags, want := range map[string]string{
		"--at 10m":                     "is a duration",
		"--at +2h":                     "is a duration",
		"--at 2020-01-05T10:00Z":       "ago: check the date",
		"--at 9999-01-01":              "between the years",
		"--at=":                        `--at ""`,
		"--delay -5m":                  "--delay -5m",
		"--delay 10":                   "has no unit",
		"--delay 100000d":              "between the years",
		"--delay 1m --at 2100-01-01":   "cannot be combined",
		"--delay 1m --expect-offset 0": "cannot be combined",
		"--delay 1m --id=":             "must have 1 to 255 bytes",
		"--delay 1m --id x":            "--id names one record",
		"--delay 1m -p 1":              "has no partition 1",
		"--id x":                       "needs --at or --delay",
	} {
		r := s.run("a\nb\n", "produce default "+flags)
		assert.NotEqual(t, exitOK, r.code, flags)
		assert.Contains(t, r.stderr, want, flags)
		assert.Empty(t, r.stdout, flags)
	}
	require.Contains(t, s.run("a\n", "produce default.zue-schedule --delay 1m").stderr, "name its target")
	require.Equal(t, exitUsage, s.run("", "schedule list --id x").code)
	require.Equal(t, ok(""), s.run("", "schedule list default --json"))
	require.Equal(t, ok(""), s.run("", "consume default"))

	want := fmt.Sprint(spelling.Instant.AddDate(100, 0, 0).UnixMilli())
	future := spelling.Kind{Same: spelling.Time.Same, Refused: map[string]string{"02/03/2026": "day and month"}}
	future.Check(t, "produce --at", want, func(text string) (string, error) {
		r := runCommand(t.Context(), strings.NewReader(`{"value":"v"}`), "produce", "default", "--json",
			"--nodes", "127.0.0.1:"+s.port, "--at", strings.Replace(text, "2026", "2126", 1))
		if r.code != exitOK {
			return "", fmt.Errorf("%s", r.stderr)
		}
		return r.stdout, nil
	})
}

func TestScheduleInConfigFiles(t *testing.T) {
	t.Parallel()
	s := newScheduler(t)
	const onlyTarget = "scope: [\"*\"]\ntopics:\n  - name: jobs\n"
	const both = "scope: [\"*\"]\ntopics:\n  - {name: jobs.zue-schedule, settings: {schedule.enable: TRUE}}\n  - name: jobs\n"
	s.must(both, "config apply -")
	s.must("v\n", "produce jobs --delay 1h")
	exported := s.must("", "config export").stdout
	for _, file := range []string{onlyTarget, both, exported} {
		require.Equal(t, ok("no changes\n"), s.run(file, "config apply - --prune"), file)
		s.must(file, "config apply - --dry-run --fail-on-drift")
	}
	other := newScheduler(t)
	other.must(exported, "config apply -")
	require.Equal(t, exported, other.must("", "config export").stdout)

	s.must("", "topic delete jobs --yes")
	require.Contains(t, s.must(both, "config apply -").stderr, "belongs to an earlier topic jobs")
	require.Contains(t, s.must("", "schedule list").stdout, "the target was deleted")
	s.must("scope: [\"*\"]\ntopics: []\n", "config apply - --prune --allow-deletion")
	require.Equal(t, ok("default\n"), s.run("", "topic list --names"))
}

func TestCopyAndImportSchedules(t *testing.T) {
	t.Parallel()
	source, copied, imported := newScheduler(t), newScheduler(t), newScheduler(t)
	source.must("", "topic create jobs")
	source.must("due\n", "produce jobs --delay 0")
	source.must("pending\n", "produce jobs --delay 1h --id a")
	source.await("consume jobs", "due\n")
	from := " --from 127.0.0.1:" + source.port

	require.Contains(t, copied.run("", "topic copy jobs.zue-schedule"+from).stderr, "create it first")
	copied.must("", "topic copy jobs"+from)
	require.Contains(t, copied.must("", "topic copy jobs.zue-schedule"+from).stderr, "the copy's records wait")
	require.Contains(t, copied.must("unwanted\n", "produce jobs --delay 1h --id x").stderr, "nothing will be appended for now")
	copied.must("", "schedule cancel jobs x")
	copied.must("", "topic alter jobs.zue-schedule schedule.enable=true")
	require.Contains(t, copied.run("", "produce jobs --delay 1h --id a").stderr, "nothing was scheduled or replaced")
	require.Contains(t, copied.run("v\n", "produce jobs --header zue-schedule-at=1").stderr, "use --at or --delay")
	for _, name := range []string{"plain", "default.zue-schedule"} {
		require.Contains(t, copied.must("", "topic copy jobs.zue-schedule --as "+name+from).stderr, "never fall due")
	}

	from += " --topics jobs.*"
	require.NotContains(t, imported.must("", "import plan"+from).stdout, "schedule.enable")
	imported.must("", "import run"+from)
	imported.must("", "import finish --quiet-for 1ms"+from)
	for _, s := range []scheduler{copied, imported} {
		require.Equal(t, source.must("", "schedule list").stdout, s.must("", "schedule list").stdout)
		s.must("replaced\n", "produce jobs --delay 0 --id a")
		s.await("consume jobs", "due\nreplaced\n")
	}
}

func TestScheduleInGo(t *testing.T) {
	t.Parallel()
	s, ctx := newScheduler(t), t.Context()
	c, err := client.Dial(ctx, []string{"127.0.0.1:" + s.port}, client.Options{})
	require.NoError(t, err)
	defer c.Close()
	topic, err := c.Topic(ctx, "default")
	require.NoError(t, err)
	later := client.ScheduledRecord{Record: client.Record{Value: []byte("v")}, Delay: time.Hour}
	ids, err := topic.Schedule(ctx, slices.Repeat([]client.ScheduledRecord{later}, api.MaxScheduled+1)...)
	require.NoError(t, err)
	var listed []string
	for r, err := range topic.Scheduled(ctx) {
		require.NoError(t, err)
		listed = append(listed, r.ID.Text)
	}
	require.Equal(t, ids, listed)
	result, err := topic.CancelScheduled(ctx, ids[0], "x")
	require.NoError(t, err)
	require.Equal(t, api.Cancelled{Cancelled: ids[:1], NotPending: []string{"x"}}, result)

	for _, bad := range []client.ScheduledRecord{
		{Delay: -1}, {Delay: 1, At: time.Now()}, {At: time.Unix(5, 0)}, {ID: strings.Repeat("x", 256)},
	} {
		_, err := topic.Schedule(ctx, later, bad)
		require.ErrorIs(t, err, client.ErrNotApplied)
		require.ErrorContains(t, err, "record 2")
	}

	s.must("", "topic delete default.zue-schedule --yes")
	_, err = topic.Schedule(ctx, later)
	require.ErrorIs(t, err, client.ErrUnknownTopic)
	_, err = topic.Schedule(ctx, client.ScheduledRecord{Record: client.Record{Value: []byte("past")}, At: time.Now().Add(-time.Hour)})
	require.NoError(t, err)
	s.await("consume default", "past\n")
}
