package main

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"github.com/spf13/cobra"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
)

// failedJobs is the response of the HTTP API to the requests about failed jobs.
type failedJobs struct {
	Jobs, Removed jobList
	Unlisted      uint64
	Unwritten     int `json:"unwritten_dead_letters"`
}

type jobList struct {
	Count      uint64
	Partitions []struct {
		Topic     string
		Partition int32
		Ranges    []jobRange
	}
}

// jobRange has consecutive failed jobs. It is a line of the output.
type jobRange struct {
	Group     string `json:"group"`
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	First     uint64 `json:"first"`
	Last      uint64 `json:"last"`
	State     string `json:"state"`
}

// jobSelection is the body of a request that changes failed jobs.
type jobSelection struct {
	Topic        string `json:"topic,omitempty"`
	DeadLettered bool   `json:"dead_lettered,omitempty"`
}

// addJobTopicFlag adds --topic. An empty value is refused, because an unset variable in a script must not select all topics.
func (a *app) addJobTopicFlag(cmd *cobra.Command, topic *string) {
	cmd.Flags().StringVar(topic, "topic", "", "only the jobs of this `topic`")
	completeFlag(cmd, "topic", a.topicNames())
	cmd.PreRunE = func(cmd *cobra.Command, _ []string) error {
		if cmd.Flags().Changed("topic") && *topic == "" {
			return program.Usagef(`--topic "": must not be empty`)
		}
		return nil
	}
}

func (a *app) failedJobsCommand() *cobra.Command {
	var topic string
	cmd := &cobra.Command{
		Use:   "failed [<group>...]",
		Short: "List the offsets of the dropped and dead-lettered jobs of share groups",
		Long: `failed lists the jobs that the named share groups, or all of them, have given up. Each has one of these states:

  dead-lettered  it was rejected or has reached the limit of deliveries, and has a dead letter
  rejected       it was dropped because a worker has rejected it
  exhausted      it was dropped because it has reached the limit of deliveries
  expired        it was dropped because its record was removed, for example by retention

A job stays in the list until "group redrive" delivers it again, or "group forget" removes it.`,
		Example: `  zue-client group failed
  zue-client group failed resize --json`,
		Args: cobra.ArbitraryArgs, ValidArgsFunction: positions(a.groupNames()),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.listFailedJobs(cmd.Context(), s, args, topic)
		}),
	}
	a.addJobTopicFlag(cmd, &topic)
	return cmd
}

func (a *app) listFailedJobs(ctx context.Context, s server, groups []string, topic string) (err error) {
	if len(groups) == 0 {
		if groups, err = a.shareGroupNames(ctx, s); err != nil {
			return fmt.Errorf("list the share groups: %w", err)
		}
	}
	operation := "failed"
	if topic != "" {
		operation += "?topic=" + url.QueryEscape(topic)
	}
	api := a.newHTTPClient(s)
	defer api.close()
	var ranges []jobRange
	complete := true
	for _, group := range groups {
		var response failedJobs
		if err := api.call(ctx, httpCall{method: http.MethodGet, path: queuePath(group, operation), answer: &response}); err != nil {
			return fmt.Errorf("list the failed jobs of group %q: %w", group, err)
		}
		a.warnOfUnlisted(group, &response)
		ranges = append(ranges, a.jobRanges(group, response.Jobs)...)
		complete = complete && response.Unwritten == 0 && response.Unlisted == 0
	}
	if len(ranges) == 0 && complete {
		return a.printList("no failed jobs\n", nil)
	}
	var items []any
	for _, r := range ranges {
		items = append(items, r)
	}
	return a.printList(jobTable(ranges), items)
}

func (a *app) shareGroupNames(ctx context.Context, s server) (names []string, err error) {
	err = a.withKafka(ctx, s, func(ctx context.Context, c *kgo.Client) error {
		listed, err := kadm.NewClient(c).ListGroupsByType(ctx, []string{shareType})
		names = listed.Groups()
		return err
	})
	return names, err
}

// warnOfUnlisted warns of the failed jobs that a response only counts.
func (a *app) warnOfUnlisted(group string, response *failedJobs) {
	if response.Unwritten > 0 {
		a.warn("group %q has not written %s yet, and cannot list or redrive these jobs until then: check that its dead-letter topic exists",
			group, units.Count(response.Unwritten, "dead letter"))
	}
	if unlisted := response.Unlisted; unlisted > 0 {
		a.warn("group %q had no memory for the offsets of %s, so it can neither list nor redrive them", group, units.Count(unlisted, "older failed job"))
	}
}

// jobRanges returns the ranges of a list, and warns if the server has left some out.
func (a *app) jobRanges(group string, list jobList) []jobRange {
	ranges := []jobRange{}
	missing := list.Count
	for _, p := range list.Partitions {
		for _, r := range p.Ranges {
			ranges = append(ranges, jobRange{group, p.Topic, p.Partition, r.First, r.Last, r.State})
			missing -= r.Last - r.First + 1
		}
	}
	if missing > 0 {
		a.warn("the list of group %q is too long, and leaves out %s: add --topic", group, units.Count(missing, "job"))
	}
	return ranges
}

func jobTable(ranges []jobRange) string {
	var t table
	t.add("group\ttopic\tpartition\toffsets\tstate")
	for _, r := range ranges {
		offsets := fmt.Sprint(r.First)
		if r.Last > r.First {
			offsets = fmt.Sprintf("%d-%d", r.First, r.Last)
		}
		t.add("%s\t%s\t%d\t%s\t%s", printable(r.Group), printable(r.Topic), r.Partition, offsets, printable(r.State))
	}
	return t.String()
}

func (a *app) redriveCommand() *cobra.Command {
	var selection jobSelection
	cmd := &cobra.Command{
		Use:   "redrive <group>",
		Short: "Deliver the dead-lettered and dropped jobs of a share group again",
		Long: `redrive makes the original records of the jobs that "group failed" lists pending again, for this group only. Their
delivery counts begin again. Workers can keep running. Each failure is redriven once, so it is safe to repeat a redrive
that was interrupted.

redrive lists the jobs whose records have expired or were compacted away, and leaves them failed. It neither reads nor
changes the dead-letter topic, so all dead letters stay. The group has no jobs of topics that were deleted.`,
		Example: `  zue-client group redrive resize
  zue-client group redrive resize --topic images`,
		Args: wantArgs("group"), ValidArgsFunction: positions(a.groupNames()),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.redrive(cmd.Context(), s, args[0], selection)
		}),
	}
	a.addJobTopicFlag(cmd, &selection.Topic)
	return cmd
}

func (a *app) redrive(ctx context.Context, s server, group string, selection jobSelection) error {
	response, err := a.changeFailedJobs(ctx, s, group, "redrive", selection)
	if err != nil {
		return err
	}
	a.warnOfUnlisted(group, &response)
	text := fmt.Sprintf("group %s will deliver %s again\n", printable(group), units.Count(response.Jobs.Count, "job"))
	removed := a.jobRanges(group, response.Removed)
	if len(removed) > 0 {
		text += "\nThe records of these jobs have expired or were removed. Their dead letters, if any, are kept:\n" + jobTable(removed)
	}
	err = a.print(text, map[string]any{"group": group, "redriven": response.Jobs.Count, "removed": removed})
	if err == nil && response.Unlisted > 0 {
		return program.ErrReported
	}
	return err
}

func (a *app) forgetJobsCommand() *cobra.Command {
	var selection jobSelection
	var yes bool
	cmd := &cobra.Command{
		Use:   "forget <group>",
		Short: "Accept the loss of the jobs that a share group has dropped",
		Long: `forget removes the dropped jobs from the list of "group failed". They can then no longer be redriven, and doctor and
the alert stop reporting them. It changes no topic.`,
		Example: `  zue-client group forget resize
  zue-client group forget resize --dead-lettered`,
		Args: wantArgs("group"), ValidArgsFunction: positions(a.groupNames()),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			group := args[0]
			if err := a.confirm(cmd.Context(), s, yes, "forget failed jobs of group "+group); err != nil {
				return err
			}
			response, err := a.changeFailedJobs(cmd.Context(), s, group, "forget", selection)
			if err != nil {
				return err
			}
			text := fmt.Sprintf("group %s has forgotten %s\n", printable(group), units.Count(response.Jobs.Count, "job"))
			return a.print(text, map[string]any{"group": group, "forgotten": response.Jobs.Count})
		}),
	}
	a.addJobTopicFlag(cmd, &selection.Topic)
	cmd.Flags().BoolVar(&selection.DeadLettered, "dead-lettered", false, "also forget the jobs that have dead letters")
	addYes(cmd, &yes)
	return cmd
}

func (a *app) changeFailedJobs(ctx context.Context, s server, group, operation string, selection jobSelection) (response failedJobs, err error) {
	api := a.newHTTPClient(s)
	defer api.close()
	interrupted := false
	err = api.call(ctx, httpCall{
		method: http.MethodPost, path: queuePath(group, operation), body: selection, answer: &response, wait: a.timeout,
		onFailure: func() { interrupted = true },
	})
	if err != nil && interrupted {
		err = maybeApplied{err}
	}
	if err != nil {
		return response, fmt.Errorf("%s the failed jobs of group %q: %w", operation, group, err)
	}
	if interrupted {
		a.warn("the request had to be repeated, so the count may leave out the jobs of the first attempt")
	}
	return response, nil
}
