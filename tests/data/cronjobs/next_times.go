// Reads lines of "zone<TAB>Unix time<TAB>schedule", and appends what the cron library of Kubernetes
// makes of each: "invalid", or the seconds from each of its next times to the following one.
package main

import (
	"bufio"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
)

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		parts := strings.Split(lines.Text(), "\t")
		start, _ := strconv.ParseInt(parts[1], 10, 64)
		steps := []string{}
		schedule, err := cron.ParseStandard("TZ=" + parts[0] + " " + parts[2])
		if err != nil {
			steps = append(steps, "invalid")
		}
		for last := time.Unix(start, 0); err == nil && len(steps) < 8; {
			next := schedule.Next(last)
			if next.IsZero() {
				break
			}
			steps = append(steps, strconv.FormatInt(next.Unix()-last.Unix(), 10))
			last = next
		}
		fmt.Println(lines.Text() + "\t" + strings.Join(steps, " "))
	}
}
