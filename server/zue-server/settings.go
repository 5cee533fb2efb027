package main

import (
	"strconv"
	"time"

	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server/internal/settings"
)

// settingFlags declares a flag for each setting of the cluster.
func (c *config) settingFlags(f *pflag.FlagSet) {
	for _, s := range settings.All {
		switch field := c.member.SettingField(s.Name).(type) {
		case *time.Duration:
			f.DurationVar(field, s.Name, time.Duration(s.Default), s.Doc)
		case *int:
			f.IntVar(field, s.Name, int(s.Default), s.Doc)
		case *int64:
			f.Var(program.SizeFlag(field), s.Name, s.Doc)
		case *bool:
			f.VarPF(oppositeFlag{field}, s.Name, "", s.Doc).NoOptDefVal = "true"
		}
	}
}

// checkSettings validates the flags of settingFlags.
func (c *config) checkSettings(check checker) {
	for _, s := range settings.All {
		value := settings.ValueIn(c.member.SettingField(s.Name))
		err := s.Check(value)
		selectsDefault := s == settings.MaxPartitions && value == 0
		check(err == nil || selectsDefault, s.Name, "%v", err)
	}
}

// oppositeFlag is a boolean flag whose variable holds the opposite value.
type oppositeFlag struct{ off *bool }

func (f oppositeFlag) Type() string   { return "bool" }
func (f oppositeFlag) String() string { return strconv.FormatBool(!*f.off) }

func (f oppositeFlag) Set(text string) error {
	on, err := strconv.ParseBool(text)
	*f.off = !on
	return err
}
