package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/backup"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/vfs"
)

const archiveSuffix = ".tar"

func (a *app) backupCommand() *cobra.Command {
	var keep int
	cmd := &cobra.Command{
		Use:   "backup <directory|s3://name/prefix|file.tar|->",
		Short: "Back up all topics, or list backups",
		Long: `backup copies the log of one server while it is in use. Any node of a cluster will do. Copied records are
verified. "zue-server restore" makes a new server from a backup. For a continuous backup, start the servers with
--bucket instead. The records that a tiered topic has moved to that bucket are not in the backup.

A directory or a bucket can have many backups. Each one adds only what the backup before it lacks, so frequent
backups take little time and space. If backup is interrupted, the next run goes on with the files that are
complete. If the name ends with .tar, or is -, backup writes a whole tar archive to that file, or to standard output.`,
		Example: `  zue-client backup /backups --keep 7
  zue-client backup - | zstd > zue.tar.zst
  zue-client backup list s3://backups/zue`,
		Args: cli.WantArgs("directory"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			isDirectory := args[0] != "-" && !strings.HasSuffix(args[0], archiveSuffix) || location.IsURL(args[0])
			switch {
			case args[0] == "":
				return program.Usagef("directory \"\": must not be empty")
			case cmd.Flags().Changed("keep") && keep < 1:
				return program.Usagef("--keep %d: must be at least 1", keep)
			case keep > 0 && !isDirectory:
				return program.Usagef("--keep is for backups in a directory or a bucket")
			}
			var to bucket.Bucket
			if isDirectory {
				var err error
				if to, err = a.openBackups(cmd.Context(), args[0]); err != nil {
					return err
				}
			}
			return a.backup(cmd.Context(), s, args[0], to, keep)
		}),
	}
	cmd.Flags().IntVar(&keep, "keep", 0, "then remove all but this `number` of backups (default all)")
	cmd.AddCommand(a.backupListCommand(), backupVerifyCommand())
	return cmd
}

// openBackups returns the bucket or the directory with this name. The log of a cluster with users has their credentials.
func (a *app) openBackups(ctx context.Context, name string) (bucket.Bucket, error) {
	if !location.IsURL(name) {
		name = filepath.Clean(name)
	}
	b, err := location.Open(ctx, name, a.Login.User != "")
	if err != nil {
		return nil, program.Usagef("location: %w", err)
	}
	return b, nil
}

// backup writes a backup to a bucket or, if that is nil, to the file with the name to, or to standard output.
func (a *app) backup(ctx context.Context, s cli.Server, to string, into bucket.Bucket, keep int) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	if _, err := c.Log().ReadIndex(a.Limit(ctx)); err != nil { // so that the backup has all records that were acknowledged before
		if ctx.Err() != nil {
			return err
		}
		a.Warn("the backup may lack the newest records: %v", err)
	}
	from, err := c.Backup(a.Limit(ctx))
	if err != nil {
		return err
	}
	defer from.Close()
	var copied atomic.Int64
	var stopProgress func() // the bar is started when the size is known
	o := backup.Options{Keep: keep, Progress: func(done, total int64) {
		copied.Store(done)
		if stopProgress == nil {
			stopProgress = progress.Start(a.Stderr, "backing up", "", total, copied.Load)
		}
	}}
	var r backup.Result
	switch {
	case into != nil:
		r, err = backup.ToBucket(ctx, from, into, o)
	case to == "-":
		if r, err = backup.ToArchive(ctx, from, a.Stdout, o); err != nil {
			err = cli.OutputError(err)
		}
	default:
		r, err = a.archiveTo(ctx, from, to, o)
	}
	if stopProgress != nil {
		stopProgress()
	}
	if damage, ok := errors.AsType[*backup.DamageError](err); ok {
		a.readDamage(ctx, c, damage)
	}
	if err != nil {
		return err
	}
	a.warnOfTiered(ctx, c)
	return a.reportBackup(r, to)
}

// warnOfTiered says which records a backup lacks because they are tiered.
func (a *app) warnOfTiered(ctx context.Context, c *client.Client) {
	st, err := c.Status(a.Limit(ctx))
	if err != nil {
		a.Warn("cannot tell whether the backup lacks tiered records: %v", err)
	} else if b := st.Bucket; b != nil && b.Tier.Objects > 0 {
		a.Warn("the backup does not include %s of tiered records, which are only in %s", units.Size(b.Tier.Bytes), cli.Printable(b.Location))
	}
}

// archiveTo writes an archive to a file, which gets its name when it is complete and durable.
func (a *app) archiveTo(ctx context.Context, from *client.Backup, path string, o backup.Options) (r backup.Result, err error) {
	f, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*.partial")
	if err != nil {
		return r, err
	}
	r, err = backup.ToArchive(ctx, from, f, o)
	if err == nil {
		err = f.Sync()
	}
	failed := f.Close()
	if err == nil {
		err = failed
	}
	if err == nil && a.Login.User == "" {
		err = os.Chmod(f.Name(), 0o644) // CreateTemp lets only the owner read it
	}
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // the first error counts
		return r, err
	}
	r.Path = path
	return r, vfs.OS{}.SyncDir(filepath.Dir(path))
}

// readDamage makes the server read a damaged entry, so that it notices the damage, and repairs it.
func (a *app) readDamage(ctx context.Context, c *client.Client, damage *backup.DamageError) {
	t := c.Log().Tail(damage.Err.Offset, client.TailOptions{})
	defer t.Close()
	t.Next(a.Limit(ctx)) // whatever it returns, the user runs the command again
}

// reportBackup prints the result. The output of "backup -" is the archive, so the result goes to standard error.
func (a *app) reportBackup(r backup.Result, to string) error {
	if to == "-" {
		a.Warn("wrote %s, with all records before global offset %d", units.Size(r.Bytes), r.EndOffset)
		return nil
	}
	text := fmt.Sprintf("%s: %s, of which %s are new, with all records before global offset %d\n", r.Path, units.Size(r.Bytes), units.Size(r.Copied), r.EndOffset)
	for _, path := range r.Removed {
		text += fmt.Sprintf("removed %s\n", path)
	}
	return a.Print(text, struct {
		Path      string   `json:"path"`
		EndOffset uint64   `json:"end_offset"`
		Bytes     int64    `json:"bytes"`
		NewBytes  int64    `json:"new_bytes"`
		Removed   []string `json:"removed"`
	}{r.Path, r.EndOffset, r.Bytes, r.Copied, append([]string{}, r.Removed...)})
}
