package groups

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// jobRange is one row of "group failed": consecutive records on which a share group has given up for the same reason.
type jobRange struct {
	Group     string `json:"group"`
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	First     uint64 `json:"first"`
	Last      uint64 `json:"last"`
	State     string `json:"state"`
}

// addJobFlags adds the flags that select failed jobs. An empty --topic is refused, because an unset variable in a script
// must not select all topics.
func (a *app) addJobFlags(cmd *cobra.Command, query *api.JobQuery) {
	flags := cmd.Flags()
	flags.StringVar(&query.Topic, "topic", "", "only the jobs of this `topic`")
	partition := flags.Int32("partition", 0, "only the jobs of the partition with this `number`")
	offset := flags.Uint64("offset", 0,
		"only the job at this `offset`; needs --topic and --partition if several partitions have such a failed job")
	cli.CompleteFlag(cmd, "topic", a.TopicNames())
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if flags.Changed("topic") && query.Topic == "" {
			return program.Usagef(`--topic "": must not be empty`)
		}
		if *partition < 0 {
			return program.Usagef("--partition %d: must not be negative", *partition)
		}
		if flags.Changed("partition") {
			query.Partition = partition
		}
		if flags.Changed("offset") {
			query.Offset = offset
		}
		return nil
	}
}

// noSuchJob returns the error for an --offset that has selected no job.
func noSuchJob(query api.JobQuery) error {
	where := fmt.Sprint("offset ", *query.Offset)
	if query.Partition != nil {
		where += fmt.Sprint(" of partition ", *query.Partition)
	}
	if query.Topic != "" {
		where += fmt.Sprintf(" in topic %q", query.Topic)
	}
	return fmt.Errorf(`there is no failed job at %s: "zue-client group failed" lists the failed jobs, `+
		"and forget also takes a job while it waits for a retry", where)
}

func (a *app) failedJobsCommand() *cobra.Command {
	var query api.JobQuery
	cmd := &cobra.Command{
		Use:   "failed [<group>...]",
		Short: "List the offsets of the dropped and dead-lettered jobs of share groups",
		Long: `failed lists the jobs on which the named share groups, or all share groups, have given up. The states are:

  dead-lettered  rejected or at the delivery limit, and reported in the dead-letter topic
  rejected       dropped because a worker rejected it
  exhausted      dropped because it reached the delivery limit
  expired        dropped because its record was removed, for example by retention

A job stays in the list until "group redrive" delivers it again, or "group forget" removes it.`,
		Example: `  zue-client group failed
  zue-client group failed resize --json`,
		Args: cobra.ArbitraryArgs, ValidArgsFunction: cli.Positions(a.GroupNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.withLeader(cmd.Context(), s, func(_ context.Context, c *client.Client) error {
				return a.listFailedJobs(cmd.Context(), c, args, query) // each group gets its own timeout
			})
		}),
	}
	a.addJobFlags(cmd, &query)
	return cmd
}

// listFailedJobs implements "group failed". It prints the records ("jobs") on which the named share groups, or all of
// them, have given up.
func (a *app) listFailedJobs(ctx context.Context, c *client.Client, groups []string, query api.JobQuery) error {
	if len(groups) == 0 {
		all, err := a.allGroups(ctx, c)
		if err != nil {
			return err
		}
		for _, g := range all {
			if g.Type == api.ShareGroup {
				groups = append(groups, g.Name)
			}
		}
	}
	var ranges []jobRange
	complete := true
	for _, group := range groups {
		query.Group = group
		response, err := c.FailedJobs(a.Limit(ctx), query)
		if err != nil {
			return fmt.Errorf("list the failed jobs of group %q: %w", group, err)
		}
		a.warnOfUnlisted(group, &response)
		ranges = append(ranges, a.jobRanges(group, response.Jobs)...)
		// Unwritten and Unlisted count failed jobs whose offsets the server cannot report.
		complete = complete && response.Unwritten == 0 && response.Unlisted == 0
	}
	if len(ranges) == 0 && query.Offset != nil {
		return noSuchJob(query)
	}
	if len(ranges) == 0 && complete {
		return a.PrintList("no failed jobs\n", nil)
	}
	var items []any
	for _, r := range ranges {
		items = append(items, r)
	}
	return a.PrintList(jobTable(ranges), items)
}

// warnOfUnlisted warns if a share group has given up on records ("jobs") whose offsets the server cannot report: either
// they have not been written to the dead-letter topic yet, or the group had no memory left for their offsets.
func (a *app) warnOfUnlisted(group string, response *api.FailedJobs) {
	if response.Unwritten > 0 {
		a.Warn("group %q has not written %s yet, and cannot list or redrive these jobs until then: "+
			"check that its dead-letter topic exists",
			group, units.Count(response.Unwritten, "dead letter"))
	}
	if unlisted := response.Unlisted; unlisted > 0 {
		a.Warn("group %q had no memory for the offsets of %s, so it can neither list nor redrive them",
			group, units.Count(unlisted, "older failed job"))
	}
}

// jobRanges converts a share group's list of failed jobs to output rows, and warns if the server has truncated it.
func (a *app) jobRanges(group string, list api.JobList) []jobRange {
	ranges := []jobRange{}
	missing := list.Count
	for _, p := range list.Partitions {
		for _, r := range p.Ranges {
			ranges = append(ranges, jobRange{group, p.Topic, p.Partition, r.First, r.Last, r.State})
			missing -= r.Last - r.First + 1
		}
	}
	if missing > 0 {
		a.Warn("the list of group %q is too long, and leaves out %s: add --topic", group, units.Count(missing, "job"))
	}
	return ranges
}

func jobTable(ranges []jobRange) string {
	var t cli.Table
	t.Add("group\ttopic\tpartition\toffsets\tstate")
	for _, r := range ranges {
		offsets := fmt.Sprint(r.First)
		if r.Last > r.First {
			offsets = fmt.Sprintf("%d-%d", r.First, r.Last)
		}
		t.Add("%s\t%s\t%d\t%s\t%s",
			cli.Printable(r.Group), cli.Printable(r.Topic), r.Partition, offsets, cli.Printable(r.State))
	}
	return t.String()
}

func (a *app) redriveCommand() *cobra.Command {
	var query api.JobQuery
	cmd := a.admin(&cobra.Command{
		Use:   "redrive <group>",
		Short: "Deliver the dead-lettered and dropped jobs of a share group again",
		Long: `redrive retries the jobs that "group failed" lists. It delivers their original records again, to this group
only, and resets their delivery counts. Workers can keep running. Each failure is redriven only once, so it is safe to
repeat a redrive that was interrupted.

Jobs whose records have expired or were compacted away cannot be retried: redrive lists them and leaves them failed.
Jobs of deleted topics are not listed. redrive neither reads nor changes the dead-letter topic.`,
		Example: `  zue-client group redrive resize
  zue-client group redrive resize --topic images
  zue-client group redrive resize --topic images --partition 2 --offset 1500`,
		Args: cli.WantArgs("group"), ValidArgsFunction: cli.Positions(a.GroupNames()),
	}, func(ctx context.Context, c *client.Client, args []string) error {
		query.Group = args[0]
		return a.redrive(ctx, c, query)
	})
	a.addJobFlags(cmd, &query)
	return cmd
}

// redrive implements "group redrive", which makes a share group deliver the records that it has given up on again. The
// command exits with code 1 if the group no longer knows the offsets of some of them, or if it cannot deliver the one job
// that was asked for.
func (a *app) redrive(ctx context.Context, c *client.Client, query api.JobQuery) error {
	group := query.Group
	response, err := c.RedriveJobs(ctx, query)
	if err != nil {
		return err
	}
	a.warnOfUnlisted(group, &response)
	missedJob := query.Offset != nil && response.Jobs.Count == 0
	if missedJob && response.Removed.Count == 0 {
		return noSuchJob(query)
	}
	text := fmt.Sprintf("group %s will deliver %s again\n",
		cli.Printable(group), units.Count(response.Jobs.Count, "job"))
	removed := a.jobRanges(group, response.Removed)
	if len(removed) > 0 {
		text += "\nThe records of these jobs have expired or were removed. Their dead letters, if any, are kept:\n" +
			jobTable(removed)
	}
	err = a.Print(text, map[string]any{"group": group, "redriven": response.Jobs.Count, "removed": removed})
	if err == nil && (response.Unlisted > 0 || missedJob) {
		return program.ErrReported
	}
	return err
}

func (a *app) forgetJobsCommand() *cobra.Command {
	var selection api.JobsToForget
	var yes bool
	cmd := &cobra.Command{
		Use:   "forget <group>",
		Short: "Accept the loss of the jobs that a share group has dropped",
		Long: `forget removes the dropped jobs from the list that "group failed" shows. They can then no longer be
redriven, and "zue-client doctor" and the alert for dropped jobs stop reporting them. No topic is changed.

With --offset, forget removes one job, whether or not it has a dead letter. In a group with share.order.by.key=true, the
later jobs of a forgotten job's key then run without it.`,
		Example: `  zue-client group forget resize
  zue-client group forget resize --dead-lettered
  zue-client group forget resize --topic images --partition 2 --offset 1500`,
		Args: cli.WantArgs("group"), ValidArgsFunction: cli.Positions(a.GroupNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			group := args[0]
			jobs := "failed jobs"
			if selection.Offset != nil {
				jobs = fmt.Sprint("the failed job at offset ", *selection.Offset)
			}
			if err := a.Confirm(cmd.Context(), s, yes, "forget "+jobs+" of group "+group); err != nil {
				return err
			}
			selection.Group = group
			return a.withLeader(cmd.Context(), s, func(ctx context.Context, c *client.Client) error {
				return forget(ctx, a, c, selection)
			})
		}),
	}
	a.addJobFlags(cmd, &selection.JobQuery)
	cmd.Flags().BoolVar(&selection.DeadLettered, "dead-lettered", false, "also forget the jobs that have dead letters")
	cli.AddYes(cmd, &yes)
	return cmd
}

// forget implements "group forget".
func forget(ctx context.Context, a *app, c *client.Client, selection api.JobsToForget) error {
	group := selection.Group
	response, err := c.ForgetJobs(ctx, selection)
	switch {
	case err != nil:
		return err
	case selection.Offset != nil && response.Jobs.Count == 0:
		return noSuchJob(selection.JobQuery)
	case selection.Offset == nil && !selection.DeadLettered:
		// The jobs are forgotten even if this fails, as it does with a leader of an earlier release.
		blocked, _ := client.Call(ctx, c, api.ListBlockedKeys, api.GroupName{Group: group})
		if slices.ContainsFunc(blocked.Keys, func(k api.BlockedKey) bool { return k.State == "dead-lettered" }) {
			a.Warn("group %q still has %s, because jobs with dead letters were not forgotten: "+
				"redrive them, or add --dead-lettered", group, units.Count(blocked.Count, "blocked key"))
		}
	}
	text := fmt.Sprintf("group %s has forgotten %s\n", cli.Printable(group), units.Count(response.Jobs.Count, "job"))
	return a.Print(text, map[string]any{"group": group, "forgotten": response.Jobs.Count})
}
