package groups

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// maxBusyKeys limits the rows for keys whose first job has not failed, because a busy queue always has many of them.
const maxBusyKeys = 5

func isBusy(k api.BlockedKey) bool { return k.State == "running" || k.State == "retrying" }

// addBlockedKeys adds what the order by key holds back in a share group, and the commands that unblock it.
func addBlockedKeys(text *cli.Table, g *api.Group, blocked *api.BlockedKeys) {
	failed := slices.IndexFunc(blocked.Keys, isBusy) // the failed jobs come first
	if failed < 0 {
		failed = len(blocked.Keys)
	}
	if len(blocked.Keys) > 0 {
		text.Add("\nkey\ttopic\tpartition\toffset\tstate\twaiting jobs")
	}
	for _, k := range blocked.Keys[:min(failed+maxBusyKeys, len(blocked.Keys))] {
		text.Add("%s\t%s\t%d\t%d\t%s\t%d",
			formatKey(k.Key), cli.Printable(k.Topic), k.Partition, k.Offset, cli.Printable(k.State), k.Waiting)
	}
	if blocked.Count > failed {
		text.Add(`and %s: "zue-client group failed" lists all failed jobs`, units.Count(blocked.Count-failed, "more key"))
	}
	for _, o := range g.Offsets {
		if o.Queue.Full {
			text.Add("\n%s/%d is full of waiting jobs, so its later jobs wait too, whatever their keys",
				cli.Printable(o.Topic), o.Partition)
		}
	}
	// A job whose dead letter is not written yet can be neither redriven nor forgotten.
	i := slices.IndexFunc(blocked.Keys[:failed], func(k api.BlockedKey) bool { return k.State != "dead" })
	if i < 0 {
		return
	}
	k, group := blocked.Keys[i], cli.GroupArgument(g.Name)
	job := fmt.Sprintf("%s --topic %s --partition %d --offset %d", group, cli.Printable(k.Topic), k.Partition, k.Offset)
	text.Add("\nTo unblock a key, run its failed job again, or continue without that job:")
	text.Add("  zue-client group redrive %s\n  zue-client group forget %s", job, job)
	if blocked.Count > 1 {
		text.Add("To do the same for all failed jobs:")
		text.Add("  zue-client group redrive %s\n  zue-client group forget %s --dead-lettered", group, group)
	}
}

// formatKey returns a key in quotes, or in hexadecimal if it is not text, or "-" if it is unknown.
func formatKey(key *api.Excerpt) string {
	if key == nil {
		return "-"
	}
	shown := strconv.Quote(key.Text)
	if key.Binary != nil {
		shown = fmt.Sprintf("%#x", key.Binary)
	}
	if key.Bytes > len(key.Text)+len(key.Binary) {
		shown += "..."
	}
	return shown
}
