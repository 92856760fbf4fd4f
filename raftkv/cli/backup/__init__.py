"""Commands that back up, restore and recover a store.

These modules only parse arguments and print results, and ``raftkv.backup`` does the work. Most of that
package is slow to import, so each command imports it only when it runs.
"""
