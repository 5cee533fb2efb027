package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

// parallelReads is the number of backup manifests that "backup list" reads concurrently.
const parallelReads = 8

func (a *app) backupListCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "list <directory|s3://name/prefix>",
		Short: "List what can be restored",
		Long: `list shows the base backups in a bucket or a directory, and the periods to which you can restore. It does
not need a running server. The exit code is 1 if it finds a problem, such as a missing segment.

list does not check the contents of the objects, or tiered records. To check those, use "zue-server verify".`,
		Example: "  zue-client backup list s3://backups/zue",
		Args:    cli.WantArgs("location"),
		RunE:    func(cmd *cobra.Command, args []string) error { return a.listBackups(cmd.Context(), args[0]) },
	}
}

// backupVerifyCommand returns a hidden command that only points the user to "zue-server verify". Without it,
// "backup verify" would write a backup to a directory named "verify".
func backupVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "verify",
		Hidden:  true,
		Example: "  zue-server verify s3://backups/zue",
		RunE: func(*cobra.Command, []string) error {
			return program.Usagef(`nothing was verified: run "zue-server verify <location>", ` +
				`which reads all backups and their tiered records`)
		},
	}
}

// backupListing is the output of "backup list": the backups in a bucket or a directory, and their problems.
type backupListing struct {
	Location    string             `json:"location"`
	Cluster     string             `json:"cluster,omitempty"` // id of the cluster that uploads there
	Bytes       int64              `json:"bytes"`
	BaseBackups []listedBaseBackup `json:"base_backups"`
	Ranges      []restoreWindow    `json:"restore_windows"`
	// Tiered and TieredBytes are the number and size of the objects of tiered storage, including objects that only a
	// restore to an earlier time needs. Bytes includes TieredBytes.
	Tiered      int      `json:"tiered_objects,omitempty"`
	TieredBytes int64    `json:"tiered_bytes,omitempty"`
	Problems    []string `json:"problems"`
	// Replaced is set if a promoted standby has replaced Cluster, so that these backups are out of date.
	Replaced *repository.Succession `json:"replaced,omitempty"`
}

// listedBaseBackup is one base backup (a copy of the whole log at one moment) in the output of "backup list".
type listedBaseBackup struct {
	Name      string    `json:"name"`
	Time      time.Time `json:"time"`
	EndOffset uint64    `json:"end_offset"`
	Bytes     int64     `json:"bytes"`
	Damaged   bool      `json:"damaged,omitempty"`
}

// restoreWindow is a period for point-in-time recovery: the backup can be restored to any instant between From and
// Until. FromOffset and EndOffset are the end offsets of the log at these two times, counted across all partitions.
type restoreWindow struct {
	From       time.Time `json:"from"`
	Until      time.Time `json:"until"`
	FromOffset uint64    `json:"from_offset"`
	EndOffset  uint64    `json:"end_offset"`
}

// listBackups implements "backup list" for a bucket or directory. It fails if there is no backup, or if it finds
// problems.
func (a *app) listBackups(ctx context.Context, name string) error {
	// If name refers to a single backup, list the location that contains it.
	name, _ = repository.SplitLocation(name)
	b, err := a.openBackups(ctx, name)
	if err != nil {
		return err
	}
	contents, err := repository.List(ctx, b, repository.Transfer{Parallel: parallelReads})
	if err != nil {
		return err
	}
	open := func(name string) (bucket.Bucket, error) { return a.openBackups(ctx, name) }
	succession, markErr := repository.FindSuccession(ctx, b, open)
	if len(contents.BaseBackups) == 0 && succession != nil {
		return errors.New(succession.String())
	}
	if len(contents.BaseBackups) == 0 {
		// planning a restore fails with an error that explains what is missing
		_, err := contents.Plan(repository.Point{})
		return err
	}
	problems := contents.Problems()
	if markErr != nil {
		problems = append(problems, markErr)
	}
	l := newBackupListing(contents, problems)
	l.Replaced = succession
	l.Location = b.String()
	if err := a.Print(l.String(), l); err != nil || len(problems) == 0 {
		return err
	}
	return fmt.Errorf("%s has %s", b, units.Count(len(problems), "problem"))
}

// newBackupListing summarizes a bucket for printing: its full (base) backups, the periods to which the log can be
// restored, and its problems.
func newBackupListing(c *repository.Contents, problems []error) *backupListing {
	l := &backupListing{
		Bytes:       c.Size(),
		Tiered:      len(c.Tiered()),
		TieredBytes: c.Tiered().Bytes(),
		Ranges:      []restoreWindow{},
		Problems:    []string{},
	}
	if owner := c.Owner(); owner != 0 {
		l.Cluster = owner.String()
	}
	for _, base := range c.BaseBackups {
		listed := listedBaseBackup{base.Name, base.Time, base.End.Offset, base.Size(), base.Err != nil}
		l.BaseBackups = append(l.BaseBackups, listed)
	}
	for _, r := range c.Ranges() {
		first := r.BaseBackups[0]
		l.Ranges = append(l.Ranges, restoreWindow{first.Time, r.Until.UTC(), first.End.Offset, r.End.Offset})
	}
	for _, p := range problems {
		l.Problems = append(l.Problems, p.Error())
	}
	return l
}

// String formats the listing as "backup list" prints it.
func (l *backupListing) String() string {
	var t cli.Table
	if l.Cluster != "" {
		t.Add("%s has the continuous backup of cluster %s, in %s\n", l.Location, l.Cluster, units.Size(l.Bytes))
	} else {
		t.Add("%s has %s, in %s\n", l.Location, units.Count(len(l.BaseBackups), "backup"), units.Size(l.Bytes))
	}
	t.Add("base backup\ttime\tend offset\tsize")
	for _, b := range l.BaseBackups {
		size := units.Size(b.Bytes)
		if b.Damaged {
			size = "damaged"
		}
		t.Add("%s\t%s\t%d\t%s", b.Name, b.Time.Format(time.RFC3339), b.EndOffset, size)
	}
	text := t.String()
	if l.Cluster != "" {
		text += "\n"
		for _, r := range l.Ranges {
			// round up, so that a restore accepts the printed time
			from := r.From.Add(time.Second - 1).Truncate(time.Second)
			until := slices.MaxFunc([]time.Time{from, r.Until}, time.Time.Compare)
			text += fmt.Sprintf("restorable: from %s to %s, global end offsets %d to %d\n",
				from.Format(time.RFC3339), until.Format(time.RFC3339), r.FromOffset, r.EndOffset)
		}
	}
	if l.Tiered > 0 {
		text += fmt.Sprintf("tiered: %s in %s; only \"zue-server verify\" notices a missing one\n",
			units.Size(l.TieredBytes), units.Count(l.Tiered, "object"))
	}
	if l.Replaced != nil {
		text += "warning: " + l.Replaced.String() + "\n"
	}
	for _, p := range l.Problems {
		text += "problem: " + cli.Printable(p) + "\n"
	}
	return text
}
