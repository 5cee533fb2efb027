// Package rebuild makes the log in a directory that no process uses the log of a new cluster with one member. Restoring a
// backup, recovering from the loss of a majority, and salvaging a damaged log all do this:
//
//	source, err := rebuild.Open(ctx, "data", rebuild.Options{})
//	defer source.Close()
//	id, err := source.Replace(ctx, "data", rebuild.OldPath(vfs.OS{}, "data", "before", time.Now()))
//
// The files of the old log do not change. The new log is built in a subdirectory of the data directory, which may
// therefore be a mount point. After a crash, the old log is in place, or [Resume] finishes the work.
package rebuild
