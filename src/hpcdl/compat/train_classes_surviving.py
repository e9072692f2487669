"""The name that release 8368694's pages give the loop behind `hpcdl train --survive`."""

from hpcdl.train.classes import surviving

vars(surviving).update(Training=surviving.Surviving)
