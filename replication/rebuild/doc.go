// Package rebuild builds the log of a new single-node cluster from an existing log that no process is using. Restoring
// a backup, recovering from the loss of a majority, and salvaging a damaged log all work this way. A [Source] reads and
// verifies the old log, optionally only up to a [Point], and then writes the new one:
//
//	source, err := rebuild.Open(ctx, "data", rebuild.Options{})
//	defer source.Close()
//	id, err := source.Replace(ctx, "data", rebuild.OldPath(vfs.OS{}, "data", "before", time.Now()))
//
// The files of the old log do not change. The new log is built in a subdirectory of the data directory, which may
// therefore be a mount point. After a crash, the old log is in place, or [Resume] finishes the work.
package rebuild
