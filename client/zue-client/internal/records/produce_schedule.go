package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/scheduled"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// maxPast is how long ago --at may be. An earlier time is probably a mistake in the date or the zone, and its records
// could not be cancelled, because they are due at once.
const maxPast = time.Minute

var errOneID = errors.New("--id names one record, but the input has more: omit --id to get an id for each")

// scheduling holds the flags with which produce schedules its records, and what it has learned from the cluster.
type scheduling struct {
	enabled bool
	at      time.Time // zero with --delay
	delay   time.Duration
	id      string

	topic   *client.Topic // the schedule topic
	problem string        // why it cannot append records now, or ""
	// clusterTime was the cluster's time no earlier than openedAt, by this machine's monotonic clock.
	clusterTime, openedAt time.Time
	lastDueMillis         int64 // of the latest record, or 0; it belongs to the filler's goroutine
}

// scheduledLine is what produce prints for a scheduled record.
type scheduledLine struct {
	Line     uint64 `json:"line"`
	ID       string `json:"id"`
	AtMillis int64  `json:"at_ms"`
}

func (s *scheduling) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.String("at", "", "schedule the records for this `time`, such as 2030-01-05T10:00Z; without a zone, it is local")
	flags.DurationVar(&s.delay, "delay", 0, "schedule each record for this long after it is read, such as 10m")
	flags.StringVar(&s.id, "id", "",
		"`id` of the one scheduled record, which replaces a pending record with this id (default random)")
}

func (s *scheduling) parseFlags(cmd *cobra.Command, topic string) (err error) {
	err = cmp.Or(cli.Exclusive(cmd, "at", "delay"), cli.Exclusive(cmd, "expect-offset", "at", "delay"))
	s.enabled = cli.Given(cmd, "at") || cli.Given(cmd, "delay")
	target, isSchedule := strings.CutSuffix(topic, api.ScheduleSuffix)
	headers, _ := cmd.Flags().GetStringArray("header") // the flag exists
	isTime := func(header string) bool { return strings.HasPrefix(header, scheduled.AtHeader+"=") }
	switch hasID := cli.Given(cmd, "id"); {
	case err != nil:
		return err
	case hasID && !s.enabled:
		return program.Usagef("--id: needs --at or --delay")
	case hasID && (scheduled.CheckID([]byte(s.id)) != nil || !utf8.ValidString(s.id)):
		return program.Usagef("--id %.50q: must have 1 to %d bytes of UTF-8", s.id, scheduled.MaxID)
	case s.enabled && isSchedule:
		return program.Usagef("%s is a schedule topic: with --at or --delay, name its target, %s", topic, target)
	case !isSchedule && slices.ContainsFunc(headers, isTime):
		return program.Usagef("--header %s: is only for schedule topics: use --at or --delay", scheduled.AtHeader)
	case !cli.Given(cmd, "at"):
		return nil
	}
	text := cmd.Flag("at").Value.String()
	if s.at, err = scheduled.ParseTime(text, units.LocalZone()); err != nil {
		return program.Usagef("%s: %v", program.FormatFlag("at", text), err)
	}
	return nil
}

// open finds or creates the schedule topic of a target.
func (s *scheduling) open(ctx context.Context, c *client.Client, target string) error {
	s.openedAt = time.Now()
	opened, err := client.Call(ctx, c, api.OpenSchedule, api.ScheduleName{Topic: target})
	if err != nil {
		return err
	}
	s.clusterTime, s.problem = time.UnixMilli(opened.NowMillis), opened.Problem
	if ago := s.clusterTime.Sub(s.at); !s.at.IsZero() && ago > maxPast {
		return fmt.Errorf("--at %s: was %s ago: check the date and the time zone, or use --delay 0 for records that are due now",
			s.at.Format(time.RFC3339), units.Duration(ago.Round(time.Minute)))
	}
	s.topic, err = c.Topic(ctx, opened.Name)
	return err
}

// add adds r to f as a scheduled record. partition is the one that the user has chosen in the target, or nil.
func (s *scheduling) add(f *filler, r *recordtext.Record, partition *client.Partition, inputBytes int) error {
	if s.id != "" && s.lastDueMillis != 0 {
		return errOneID
	}
	at := s.at
	if at.IsZero() {
		at = s.clusterTime.Add(time.Since(s.openedAt)).Add(s.delay)
	}
	pending, err := scheduled.New(r.Record, s.id, at)
	if err != nil {
		return err
	}
	if partition != nil {
		pending.Partition = int32(partition.Index())
	}
	stored := pending.Encode()
	stored.Timestamp = f.now
	if err := f.add(&stored, s.topic.Partitions()[0], inputBytes); err != nil {
		return err
	}
	s.lastDueMillis = pending.At
	f.filling.scheduled = append(f.filling.scheduled, scheduledLine{f.line, string(pending.ID), pending.At})
	return nil
}

// printIDs prints the ids of records that are stored in the schedule topic.
func printIDs(a *cli.App, lines []scheduledLine) error {
	if len(lines) == 0 {
		return nil
	}
	var text strings.Builder
	for _, l := range lines {
		text.WriteString(l.ID + "\n")
	}
	if err := a.PrintList(text.String(), cli.Items(lines)); err != nil {
		return fmt.Errorf("print the ids: %v", err) // not wrapped: a closed output must not hide which lines are stored
	}
	return nil
}

// summary returns text such as "scheduled 2 records for orders, due at 2030-01-05T10:00:00Z (in 10m)".
func (s *scheduling) summary(target string, records uint64) string {
	text := fmt.Sprintf("scheduled %s for %s", units.Count(records, "record"), target)
	if records == 0 {
		return text
	}
	left := max(time.UnixMilli(s.lastDueMillis).Sub(s.clusterTime)-time.Since(s.openedAt), 0)
	text = fmt.Sprintf("%s, due at %s (in %s)", text, dueTime(s.lastDueMillis), units.Duration(left.Round(time.Second)))
	if s.problem != "" {
		text += "; but nothing will be appended for now: " + s.problem
	}
	return text
}
