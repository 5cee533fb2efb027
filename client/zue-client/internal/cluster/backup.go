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
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/backup"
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
		Long: `backup copies the log from a running server, or from any node of a cluster, and verifies the records that
it copies. To restore a backup, use "zue-server restore".

A directory or a bucket can hold many backups. They are incremental, so frequent backups take little time and space.
If backup is interrupted, the next run reuses the files that are complete. If the name ends with .tar, backup writes a
full tar archive to that file instead. If the name is -, it writes the archive to standard output.

For a continuous backup, start the servers with --bucket instead of using this command. Records that tiered storage
has moved to that bucket are not included in the backups that this command writes.`,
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
	cmd.Flags().IntVar(&keep, "keep", 0, "keep this `number` of backups, and delete the older ones (default all)")
	cmd.AddCommand(a.backupListCommand(), backupVerifyCommand())
	return cmd
}

// openBackups opens the bucket or directory with the given name. If the client authenticates, only their owner can
// read new files, because the log of a cluster with users contains their credentials.
func (a *app) openBackups(ctx context.Context, name string) (bucket.Bucket, error) {
	if !location.IsURL(name) {
		name = filepath.Clean(name)
	}
	ctx = location.WithPatience(ctx, func(message string) { a.Warn("%s", message) })
	b, err := location.Open(ctx, name, a.Auth.HasCredentials())
	if err != nil {
		return nil, program.Usagef("location: %w", err)
	}
	return b, nil
}

// backup backs up the log of s to destBucket. If destBucket is nil, it writes a tar archive to destPath instead, where
// "-" means standard output. keep is the number of backups to retain in the bucket, or 0 for all.
func (a *app) backup(ctx context.Context, s cli.Server, destPath string, destBucket bucket.Bucket, keep int) error {
	c, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer c.Close()
	// Wait until the node has every record that has been acknowledged so far.
	_, unconfirmed := c.Log().EndOffset(a.Limit(ctx))
	if unconfirmed != nil {
		if ctx.Err() != nil {
			return unconfirmed
		}
		keep = 0 // the backup may be the last copy of a lost cluster, but also days out of date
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
	case destBucket != nil:
		r, err = backup.ToBucket(ctx, from, destBucket, o)
	case destPath == "-":
		if r, err = backup.ToArchive(ctx, from, a.Stdout, o); err != nil {
			err = cli.OutputError(err)
		}
	default:
		r, err = a.archiveTo(ctx, from, destPath, o)
	}
	if stopProgress != nil {
		stopProgress()
	}
	if damage, ok := errors.AsType[*backup.DamageError](err); ok {
		a.readDamage(ctx, c, damage) // makes the server notice the damage and repair it
	}
	if err != nil {
		return err
	}
	a.warnOfTiered(ctx, c)
	if err := a.reportBackup(r, destPath); err != nil || unconfirmed == nil {
		return err
	}
	return fmt.Errorf("the backup is written, but may be missing the newest records, so no older one was deleted: "+
		"back up a node that is in sync (%v)", unconfirmed)
}

// warnOfTiered warns if the cluster has records in tiered storage, because a backup does not include them.
func (a *app) warnOfTiered(ctx context.Context, c *client.Client) {
	st, err := c.Status(a.Limit(ctx))
	if err != nil {
		a.Warn("cannot tell whether the backup is missing tiered records: %v", err)
		return
	}
	b := st.Bucket
	if b != nil && b.Tier.Direct.Topics > 0 {
		a.Warn("the backup does not include the records of %s, which are only in %s",
			units.Count(b.Tier.Direct.Topics, "direct topic"), cli.Printable(b.Location))
	}
	if b != nil && b.Tier.Objects > 0 {
		a.Warn("the backup does not include %s of tiered records, which are only in %s",
			units.Size(b.Tier.Bytes), cli.Printable(b.Location))
	}
}

// archiveTo writes a backup as a tar archive to a temporary file, syncs it, and renames it to path.
func (a *app) archiveTo(
	ctx context.Context, from *client.Backup, path string, o backup.Options,
) (r backup.Result, err error) {
	if err := vfs.CheckMounted(path); err != nil {
		return r, err
	}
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
	// The log of a cluster with users contains their credentials, so its archive stays private.
	if err == nil && !a.Auth.HasCredentials() {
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
	text := fmt.Sprintf("%s: %s, of which %s are new, with all records before global offset %d\n",
		r.Path, units.Size(r.Bytes), units.Size(r.Copied), r.EndOffset)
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
